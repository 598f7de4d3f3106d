//! CSI's controller service: makes, grows and deletes volumes and their snapshots.

use std::sync::Arc;

use futures::future::BoxFuture;
use pando_types::ErrorKind;
use pando_workflows::volume::{NewVolume, SnapshotId, VolumeAccess, VolumeError, VolumeId, VolumeOrigin, VolumeStore};
use parking_lot::Mutex;
use tonic::Status;

use crate::capability::{self, check_keys};
use crate::grpc::{GrpcRequest, GrpcResponse, GrpcService, constant, required, unary};
use crate::identity::{self, DriverName};
use crate::messages::{
    CONTROLLER_CLONE_VOLUME, CONTROLLER_CREATE_DELETE_SNAPSHOT, CONTROLLER_CREATE_DELETE_VOLUME,
    CONTROLLER_EXPAND_VOLUME, CapacityRange, ConfirmedCapabilities, ControllerExpandVolumeRequest,
    ControllerExpandVolumeResponse, CreateSnapshotRequest, CreateSnapshotResponse, CreateVolumeRequest,
    CreateVolumeResponse, CsiSnapshot, CsiTimestamp, CsiVolume, Empty, GetCapabilitiesResponse, Identifier, Kind,
    ServiceCapability, TextMap, ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse,
    VolumeContentSource,
};
use crate::operations::Operations;

const CAPABILITIES: [i32; 4] = [
    CONTROLLER_CREATE_DELETE_VOLUME,
    CONTROLLER_CREATE_DELETE_SNAPSHOT,
    CONTROLLER_CLONE_VOLUME,
    CONTROLLER_EXPAND_VOLUME,
];
/// A pod can write as any user. The kubelet changes no owners, because that would walk the tree.
const DEFAULT_ACCESS: VolumeAccess = VolumeAccess { uid: 0, gid: 0, mode: 0o777 };
const NANOSECONDS: i64 = 1_000_000_000;

pub struct ControllerService {
    name: DriverName,
    store: Mutex<Arc<VolumeStore>>,
    operations: Operations,
}

impl GrpcService for ControllerService {
    fn call(self: Arc<Self>, method: String, request: GrpcRequest) -> BoxFuture<'static, GrpcResponse> {
        Box::pin(async move {
            match method.strip_prefix("/csi.v1.Controller/") {
                Some("ControllerGetCapabilities") => {
                    let capabilities = CAPABILITIES.map(|value| ServiceCapability { rpc: Some(Kind { value }) }).into();
                    constant(request, GetCapabilitiesResponse { capabilities }).await
                }
                Some("CreateVolume") => unary(request, |r| self.create_volume(r)).await,
                Some("DeleteVolume") => unary(request, |r| self.delete_volume(r)).await,
                Some("ValidateVolumeCapabilities") => unary(request, |r| self.validate(r)).await,
                Some("ControllerExpandVolume") => unary(request, |r| self.expand(r)).await,
                Some("CreateSnapshot") => unary(request, |r| self.create_snapshot(r)).await,
                Some("DeleteSnapshot") => unary(request, |r| self.delete_snapshot(r)).await,
                _ => identity::call(&self.name, &method, request).await,
            }
        })
    }
}

impl ControllerService {
    pub fn new(name: DriverName, store: VolumeStore) -> ControllerService {
        ControllerService { name, store: Mutex::new(Arc::new(store)), operations: Operations::default() }
    }

    pub fn store(&self) -> Arc<VolumeStore> {
        let mut store = self.store.lock();
        if let Some(renewed) = store.renewed() {
            *store = Arc::new(renewed);
        }
        store.clone()
    }

    async fn create_volume(self: Arc<Self>, request: CreateVolumeRequest) -> Result<CreateVolumeResponse, Status> {
        let new = new_volume(&request)?;
        let id = new.id.clone();
        let store = self.store();
        let create = async move { store.create(&new).await.map_err(to_status) };
        let created = self.operations.run("create", format!("volume {id}"), create).await?;

        let mut volume_context = TextMap::from([("path".into(), created.path.display().to_string())]);
        if let Some(tenant) = &id.tenant {
            volume_context.insert("tenant".into(), tenant.to_string());
        }
        let volume = CsiVolume {
            capacity_bytes: signed(created.bytes.unwrap_or(0)),
            volume_id: id.to_string(),
            volume_context,
            content_source: request.volume_content_source,
        };
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }

    async fn delete_volume(self: Arc<Self>, request: Identifier) -> Result<Empty, Status> {
        // No volume has an id that cannot be parsed.
        let Ok(id) = required("volume_id", &request.id)?.parse::<VolumeId>() else { return Ok(Empty {}) };
        let subject = format!("volume {id}");
        let store = self.store();
        self.operations.run("delete", subject, async move { store.delete(&id).await.map_err(to_status) }).await?;
        Ok(Empty {})
    }

    async fn validate(
        self: Arc<Self>,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        required("volume_id", &request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities is missing"));
        }
        let is_writable = self.store().is_writable(&existing_id(&request.volume_id)?).await.map_err(to_status)?;
        for capability in &request.volume_capabilities {
            let message = match capability::check(capability) {
                Ok(wanted) if is_writable || wanted.is_read_only => continue,
                Ok(_) => "this volume shows a snapshot, and cannot be written".into(),
                Err(status) => status.message().into(),
            };
            return Ok(ValidateVolumeCapabilitiesResponse { confirmed: None, message });
        }
        let confirmed = ConfirmedCapabilities { volume_capabilities: request.volume_capabilities };
        Ok(ValidateVolumeCapabilitiesResponse { confirmed: Some(confirmed), message: String::new() })
    }

    async fn expand(
        self: Arc<Self>,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        required("volume_id", &request.volume_id)?;
        let (bytes, _) = size_of(request.capacity_range.as_ref())?;
        let bytes = bytes.ok_or_else(|| Status::invalid_argument("capacity_range is missing"))?;
        let id: VolumeId = existing_id(&request.volume_id)?;
        let subject = format!("volume {id}");
        let store = self.store();
        let expand = async move { store.expand(&id, bytes).await.map_err(to_status) };
        let bytes = self.operations.run("expand", subject, expand).await?;
        Ok(ControllerExpandVolumeResponse { capacity_bytes: signed(bytes) })
    }

    async fn create_snapshot(
        self: Arc<Self>,
        request: CreateSnapshotRequest,
    ) -> Result<CreateSnapshotResponse, Status> {
        let name = required("name", &request.name)?.parse().map_err(Status::invalid_argument)?;
        check_keys("parameter", request.parameters.keys(), &[])?;
        let volume = existing_id(required("source_volume_id", &request.source_volume_id)?)?;
        let id = SnapshotId { volume, name };
        let snapshot_id = id.to_string();
        let subject = format!("snapshot {}", id.name);
        let store = self.store();
        let create = async move { store.create_snapshot(&id).await.map_err(to_status) };
        let made = self.operations.run("create", subject, create).await?;

        let seconds = made.created.0.div_euclid(NANOSECONDS);
        let nanos = made.created.0.rem_euclid(NANOSECONDS) as i32;
        let snapshot = CsiSnapshot {
            size_bytes: signed(made.bytes.unwrap_or(0)),
            snapshot_id,
            source_volume_id: request.source_volume_id,
            creation_time: Some(CsiTimestamp { seconds, nanos }),
            ready_to_use: true,
        };
        Ok(CreateSnapshotResponse { snapshot: Some(snapshot) })
    }

    async fn delete_snapshot(self: Arc<Self>, request: Identifier) -> Result<Empty, Status> {
        let Ok(id) = required("snapshot_id", &request.id)?.parse::<SnapshotId>() else { return Ok(Empty {}) };
        let subject = format!("snapshot {}", id.name);
        let store = self.store();
        let delete = async move { store.delete_snapshot(&id).await.map_err(to_status) };
        self.operations.run("delete", subject, delete).await?;
        Ok(Empty {})
    }
}

fn new_volume(request: &CreateVolumeRequest) -> Result<NewVolume, Status> {
    let name = required("name", &request.name)?.parse().map_err(Status::invalid_argument)?;
    if request.volume_capabilities.is_empty() {
        return Err(Status::invalid_argument("volume_capabilities is missing"));
    }
    let mut is_read_only = true;
    for capability in &request.volume_capabilities {
        is_read_only &= capability::check(capability)?.is_read_only;
    }
    let parameters = &request.parameters;
    check_keys("parameter", parameters.keys(), &["tenant", "owner", "mode"])?;
    check_keys("attribute of a volume", request.mutable_parameters.keys(), &[])?;
    let tenant = parameters.get("tenant").map(|name| name.parse()).transpose().map_err(Status::invalid_argument)?;
    let (bytes, bytes_max) = size_of(request.capacity_range.as_ref())?;
    let origin = origin_of(request.volume_content_source.as_ref(), is_read_only)?;
    Ok(NewVolume { id: VolumeId { tenant, name }, bytes, bytes_max, access: access_of(parameters)?, origin })
}

fn origin_of(source: Option<&VolumeContentSource>, is_read_only: bool) -> Result<VolumeOrigin, Status> {
    let Some(source) = source else { return Ok(VolumeOrigin::Empty) };
    match (&source.snapshot, &source.volume) {
        (Some(snapshot), None) if is_read_only => Ok(VolumeOrigin::Snapshot(existing_id(&snapshot.id)?)),
        (Some(snapshot), None) => Ok(VolumeOrigin::CloneOfSnapshot(existing_id(&snapshot.id)?)),
        (None, Some(volume)) => Ok(VolumeOrigin::CloneOfVolume(existing_id(&volume.id)?)),
        _ => Err(Status::invalid_argument("the source must be one snapshot or one volume")),
    }
}

/// The quota of a new volume, and the largest that is acceptable.
fn size_of(range: Option<&CapacityRange>) -> Result<(Option<u64>, Option<u64>), Status> {
    let Some(range) = range else { return Ok((None, None)) };
    let unless_zero = |bytes: i64| match u64::try_from(bytes) {
        Ok(bytes) => Ok((bytes > 0).then_some(bytes)),
        Err(_) => Err(Status::invalid_argument("a size cannot be negative")),
    };
    let least = unless_zero(range.required_bytes)?;
    let most = unless_zero(range.limit_bytes)?;
    if most.is_some() && least > most {
        return Err(Status::out_of_range("the required size is above the limit"));
    }
    Ok((least.or(most), most))
}

fn access_of(parameters: &TextMap) -> Result<VolumeAccess, Status> {
    let mut access = DEFAULT_ACCESS;
    if let Some(owner) = parameters.get("owner") {
        // -1 stands for "none" in system calls.
        let id = |text: &str| text.trim().parse::<u32>().ok().filter(|id| *id != u32::MAX);
        let ids = owner.split_once(':').and_then(|(uid, gid)| id(uid).zip(id(gid)));
        (access.uid, access.gid) =
            ids.ok_or_else(|| Status::invalid_argument("give `owner` as numeric ids, like \"1000:100\""))?;
    }
    if let Some(mode) = parameters.get("mode") {
        let bits = u32::from_str_radix(mode.trim(), 8).ok().filter(|bits| *bits <= 0o7777);
        access.mode = bits.ok_or_else(|| Status::invalid_argument("give `mode` in octal digits, like \"2770\""))?;
    }
    Ok(access)
}

/// Nothing has an id that cannot be parsed.
fn existing_id<Id: std::str::FromStr>(text: &str) -> Result<Id, Status> {
    text.parse().map_err(|_| Status::not_found(format!("{text:?} was not made by this driver")))
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// UNAVAILABLE tells the sidecars that the call may have had an effect, so they do not forget it.
fn to_status(error: VolumeError) -> Status {
    let text = error.to_string();
    match &error {
        _ if error.is_out_of_room() => {
            Status::resource_exhausted(format!("{text}; ask for a larger volume, or see `pando quota list`"))
        }
        VolumeError::Invalid(_) => Status::invalid_argument(text),
        VolumeError::NotFound(_) => Status::not_found(text),
        VolumeError::Conflict(_) => Status::already_exists(text),
        VolumeError::Blocked(_) => Status::failed_precondition(text),
        VolumeError::Cluster(cause) if matches!(cause.kind, ErrorKind::Bug | ErrorKind::Corrupt) => {
            Status::internal(text)
        }
        VolumeError::Cluster(_) => Status::unavailable(text),
    }
}
