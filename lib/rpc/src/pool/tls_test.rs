//! Tests both sides of TLS: roles, refusals and their messages.

use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use pando_types::caller::Caller;
use pando_types::request::{
    FindSegmentsInUse, GetAttr, InodeQuery, InodeRead, ListSchedules, PeerRequest, Query, ReadClocks, ReadMountInfo,
    Request, RequestMessage, Response, ResponseMessage, RunFsck,
};
use pando_types::{Errno, FsError, InodeId, SegmentId, SessionId, ShardId};
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use tempfile::TempDir;

use super::*;
use crate::error::RpcError;
use crate::handler::Handler;
use crate::pool::Pool;
use crate::server::{Access, RpcServer};
use crate::tls::{Role, TlsFiles};

const LONG: Duration = Duration::from_secs(20);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Grants every request.
struct GrantAll;

impl Handler for GrantAll {
    async fn handle(&self, _: Caller, message: RequestMessage) -> ResponseMessage {
        let answer = match message.request {
            Request::Peer(PeerRequest::FindSegmentsInUse(FindSegmentsInUse { segments, .. })) => {
                Response::Segments(segments)
            }
            Request::Read(InodeRead { inode, query: Query::GetAttr(GetAttr), .. }) => {
                Response::Session(SessionId(inode.0))
            }
            _ => Response::Done,
        };
        ResponseMessage::new(Ok(answer))
    }
}

/// A CA that writes certificates into folders.
struct Ca {
    root: TempDir,
    params: CertificateParams,
    key: KeyPair,
}

/// The content of a certificate.
struct CertificateSpec {
    names: Vec<String>,
    /// Days from now.
    valid: (i64, i64),
    purposes: Vec<ExtendedKeyUsagePurpose>,
}

fn spec(role: Role) -> CertificateSpec {
    let purposes = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    CertificateSpec { names: vec![role.name().into()], valid: (-1, 1), purposes }
}

fn in_days(days: i64) -> SystemTime {
    let wait = DAY * days.unsigned_abs() as u32;
    if days < 0 { SystemTime::now() - wait } else { SystemTime::now() + wait }
}

impl Ca {
    fn new(name: &str) -> Ca {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ca { root: tempfile::tempdir().unwrap(), params, key: KeyPair::generate().unwrap() }
    }

    fn files(&self, folder: &str, spec: CertificateSpec) -> TlsFiles {
        let mut params = CertificateParams::new(spec.names).unwrap();
        (params.not_before, params.not_after) = (in_days(spec.valid.0).into(), in_days(spec.valid.1).into());
        params.extended_key_usages = spec.purposes;
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).unwrap();
        let folder = self.root.path().join(folder);
        std::fs::create_dir_all(&folder).unwrap();
        let files = TlsFiles::in_folder(&folder);
        std::fs::write(&files.ca, self.params.self_signed(&self.key).unwrap().pem()).unwrap();
        std::fs::write(&files.cert, certificate.pem()).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        std::fs::set_permissions(&files.key, std::fs::Permissions::from_mode(0o600)).unwrap();
        files
    }

    fn tls(&self, folder: &str, spec: CertificateSpec) -> Tls {
        Tls::read(&self.files(folder, spec)).unwrap()
    }
}

async fn serve(access: Access) -> (RpcServer, String) {
    let server = RpcServer::bind("127.0.0.1:0", access, Arc::new(GrantAll)).await.unwrap();
    let address = server.address().to_string();
    (server, address)
}

async fn ask(
    tls: Option<Tls>,
    address: &str,
    request: impl Into<Request>,
) -> Result<Result<Response, FsError>, RpcError> {
    Pool::new().with_tls(tls).call(address, &RequestMessage::unrouted(request), LONG).await.map(|answer| answer.result)
}

#[tokio::test]
async fn certificate_role_limits_requests() {
    let ca = Ca::new("ca");
    let (_server, address) = serve(Access::Tls(ca.tls("node", spec(Role::Node)))).await;
    for (role, expected) in [
        (Role::Nobody, [false, false, false]),
        (Role::Client, [true, false, false]),
        (Role::Admin, [true, true, false]),
        (Role::Node, [true, true, true]),
    ] {
        let tls = ca.tls("other", spec(role));
        assert_eq!(tls.role(), role);
        for (request, may) in [Request::from(ListSchedules), RunFsck { shard: ShardId(0) }.into(), ReadClocks.into()]
            .into_iter()
            .zip(expected)
        {
            let answer = ask(Some(tls.clone()), &address, request.clone()).await.unwrap();
            match answer {
                Ok(_) => assert!(may, "{role:?} may not ask {request:?}"),
                Err(error) => {
                    assert!(!may && error.errno == Errno::EPERM, "{role:?} may ask {request:?}: {error:?}");
                    assert!(error.detail.contains(role.name()), "{}", error.detail);
                }
            }
        }
    }
    let (_server, address) = serve(Access::Loopback).await;
    let answer = ask(None, &address, ReadClocks).await.unwrap();
    assert_eq!(answer, Ok(Response::Done), "without TLS the server's own user may do everything");
}

#[tokio::test]
async fn only_a_node_speaks_for_another_sender() {
    let ca = Ca::new("ca");
    let (_server, address) = serve(Access::Tls(ca.tls("node", spec(Role::Node)))).await;
    let from = pando_types::request::Forwarding::From {
        peer: None,
        is_gateway: false,
        release: pando_types::level::Release::CURRENT,
    };
    let message = RequestMessage { forwarding: Some(Box::new(from)), ..RequestMessage::unrouted(ListSchedules) };
    for role in [Role::Client, Role::Admin, Role::Node] {
        let pool = Pool::new().with_tls(Some(ca.tls("other", spec(role))));
        assert_eq!(pool.call(&address, &message, LONG).await.unwrap().result.is_ok(), role == Role::Node);
    }
}

#[tokio::test]
async fn tls_mismatch_is_refused_with_its_reason() {
    let (ca, other) = (Ca::new("ca"), Ca::new("ca"));
    let third = Ca::new("another name");
    let node = || Some(ca.tls("node", spec(Role::Node)));
    let client = || Some(ca.tls("client", spec(Role::Client)));
    let foreign = |ca: &Ca, trusted: &Ca| {
        let mut files = ca.files("foreign", spec(Role::Node));
        files.ca = trusted.files("trusted", spec(Role::Node)).ca;
        Some(Tls::read(&files).unwrap())
    };
    let valid = |valid| Some(ca.tls(&format!("{valid:?}"), CertificateSpec { valid, ..spec(Role::Node) }));
    let only_client = vec![ExtendedKeyUsagePurpose::ClientAuth];
    for (listens, connects, expected) in [
        (node(), None, "it speaks TLS only; connect with certificates"),
        (None, client(), "it does not speak TLS; give it certificates, or connect without"),
        (Some(other.tls("node", spec(Role::Node))), client(), "its certificate is of another CA"),
        (Some(third.tls("node", spec(Role::Node))), client(), "its certificate is of another CA"),
        (node(), foreign(&other, &ca), "the certificate of this side is of another CA"),
        (node(), foreign(&third, &ca), "the certificate of this side is of another CA"),
        (client(), node(), "its certificate is not that of a node"),
        (
            Some(ca.tls("x", CertificateSpec { purposes: only_client, ..spec(Role::Node) })),
            node(),
            "not made for this side",
        ),
        (valid((-9, -2)), node(), "its certificate has expired; make it a new one"),
        (node(), valid((-9, -2)), "the certificate of this side has expired, or"),
        (node(), valid((2, 9)), "or that machine's clock is wrong"),
        (valid((2, 9)), node(), "its certificate is not valid yet; set the clocks"),
    ] {
        let (_server, address) = serve(listens.map_or(Access::Loopback, Access::Tls)).await;
        let error = ask(connects, &address, ReadMountInfo).await.unwrap_err();
        assert!(matches!(error, RpcError::Untrusted { .. }), "{expected:?}: {error:?}");
        assert!(error.to_string().contains(expected), "{expected:?}: {error}");
    }
}

/// Messages exceed the TLS buffers in both directions, and many calls run at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_and_many_messages_pass() {
    let ca = Ca::new("ca");
    let (_server, address) = serve(Access::Tls(ca.tls("node", spec(Role::Node)))).await;
    let pool = Arc::new(Pool::new().with_tls(Some(ca.tls("peer", spec(Role::Node)))));
    let segments = vec![SegmentId { session: SessionId(u64::MAX), sequence: u64::MAX }; 300_000];
    let large = RequestMessage::unrouted(FindSegmentsInUse { shard: ShardId(0), segments: segments.clone() });
    let calls = (0..1000u64).map(|n| {
        let (pool, address) = (pool.clone(), address.clone());
        tokio::spawn(async move {
            let request = RequestMessage::unrouted(GetAttr.of(InodeId(n)));
            assert_eq!(pool.call(&address, &request, LONG).await.unwrap().result, Ok(Response::Session(SessionId(n))));
        })
    });
    let calls: Vec<_> = calls.collect();
    assert_eq!(pool.call(&address, &large, LONG).await.unwrap().result, Ok(Response::Segments(segments)));
    for call in calls {
        call.await.unwrap();
    }
}

#[tokio::test]
async fn new_certificates_are_loaded_without_a_restart() {
    let ca = Ca::new("ca");
    let client = ca.tls("client", spec(Role::Client));
    let files = ca.files("node", CertificateSpec { valid: (-9, -2), ..spec(Role::Node) });
    let (_server, address) = serve(Access::Tls(Tls::read(&files).unwrap())).await;
    assert!(ask(Some(client.clone()), &address, ReadMountInfo).await.is_err(), "it has expired");
    assert_eq!(ca.files("node", spec(Role::Node)), files, "the new ones are written over the old");
    assert!(ask(Some(client.clone()), &address, ReadMountInfo).await.is_ok());
    std::fs::write(&files.cert, "nonsense").unwrap();
    assert!(ask(Some(client), &address, ReadMountInfo).await.is_ok(), "those of before stay in use");
}

#[test]
fn unusable_pem_file_is_named_without_showing_the_key() {
    let ca = Ca::new("ca");
    let good = ca.files("node", spec(Role::Node));
    let refused = |files: &TlsFiles| Tls::read(files).err().unwrap().to_string();
    let with = |change: &dyn Fn(&mut TlsFiles)| {
        let mut files = good.clone();
        change(&mut files);
        refused(&files)
    };
    let other = ca.files("other", spec(Role::Node));
    let error = with(&|f| f.key = other.key.clone());
    assert!(error.contains(&format!("it does not go with {}; ", good.cert.display())), "{error}");
    assert!(with(&|f| f.ca = "/nowhere".into()).contains("cannot read /nowhere"));
    assert!(with(&|f| f.cert = f.key.clone()).contains("holds no certificate"));
    let secret = "-----BEGIN PRIVATE KEY-----\nhunter2!\n-----END";
    std::fs::write(&other.key, secret).unwrap();
    let error = with(&|f| f.key = other.key.clone());
    assert!(error.contains("holds no private key") && !error.contains("hunter2"), "{error}");
    for mode in [0o640, 0o604] {
        std::fs::set_permissions(&good.key, std::fs::Permissions::from_mode(mode)).unwrap();
        assert!(refused(&good).contains("chmod 600"), "{mode:o}");
    }
}
