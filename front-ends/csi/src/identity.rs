//! The driver's name, and CSI's identity service.

use std::fmt;
use std::str::FromStr;

use crate::grpc::{GrpcRequest, GrpcResponse, constant, unknown_method};
use crate::limits::DRIVER_NAME_BYTES_MAX;
use crate::messages::{
    Empty, GetPluginCapabilitiesResponse, GetPluginInfoResponse, Kind, PLUGIN_CONTROLLER_SERVICE,
    PLUGIN_ONLINE_EXPANSION, PluginCapability,
};

/// The name by which storage classes and volumes refer to the driver.
#[derive(Debug, Clone)]
pub struct DriverName(String);

impl FromStr for DriverName {
    type Err = String;

    fn from_str(name: &str) -> Result<DriverName, String> {
        let is_label = |label: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            !label.is_empty() && label.bytes().all(is_allowed) && !label.starts_with('-') && !label.ends_with('-')
        };
        if name.len() <= DRIVER_NAME_BYTES_MAX && name.split('.').all(is_label) {
            return Ok(DriverName(name.into()));
        }
        Err(format!("give a domain name of at most {DRIVER_NAME_BYTES_MAX} characters, like csi.pando"))
    }
}

impl fmt::Display for DriverName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Answers the calls that a controller and a node both have.
pub(crate) async fn call(name: &DriverName, method: &str, request: GrpcRequest) -> GrpcResponse {
    match method {
        "/csi.v1.Identity/GetPluginInfo" => {
            let vendor_version = env!("CARGO_PKG_VERSION").into();
            constant(request, GetPluginInfoResponse { name: name.to_string(), vendor_version }).await
        }
        "/csi.v1.Identity/GetPluginCapabilities" => {
            let capabilities = vec![
                PluginCapability { service: Some(Kind { value: PLUGIN_CONTROLLER_SERVICE }), volume_expansion: None },
                PluginCapability { service: None, volume_expansion: Some(Kind { value: PLUGIN_ONLINE_EXPANSION }) },
            ];
            constant(request, GetPluginCapabilitiesResponse { capabilities }).await
        }
        // A failed probe restarts the driver, which would not end an outage of the cluster.
        "/csi.v1.Identity/Probe" => constant(request, Empty {}).await,
        _ => unknown_method(),
    }
}
