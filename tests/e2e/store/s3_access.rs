//! Servers and mounts find the cluster's bucket, or say at their start why they cannot.

use std::fs;
use std::process::Command;

use pando_tests::bytes::seeded;
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, Options, Pando, binary, run, scratch, start_ready, wait_exit};
use pando_tests::sys;

use crate::assert_same_bytes;
use crate::failures::faults::assert_one_line_error;
use crate::store::s3::{S3Server, SECRET};

/// A `pando up` that has its endpoint from the environment.
fn options(server: &S3Server) -> Options {
    let mut envs = S3Server::envs(SECRET);
    envs.push(("AWS_ENDPOINT_URL".into(), server.endpoint()));
    Options { args: vec!["--object-store".into(), "s3://bucket".into()], envs, ..Options::default() }
}

/// Reads `file` through a second mount with these variables; an error is the mount's refusal.
fn read_elsewhere(pando: &Pando, variables: &[(&str, &str)]) -> Result<Vec<u8>, String> {
    let (folder, status) = (scratch(), pando.json("status"));
    let [point, out, err] = ["mnt", "out", "err"].map(|name| folder.path().join(name));
    let mut command = Command::new(binary());
    command.arg("mount").arg(status["address"].as_str().unwrap()).arg(&point);
    command.envs(S3Server::envs(SECRET)).envs(variables.iter().copied());
    let mut child = start_ready(command, &out, &err)?;
    let read = fs::read(point.join("file"));
    sys::signal(child.id(), libc::SIGTERM).unwrap();
    wait_exit(&mut child, "the second mount", DEADLINE);
    Ok(read.expect("a mount that starts can read"))
}

#[test]
fn mount_learns_the_endpoint_and_refuses_another_bucket_or_bad_credentials() {
    needs::pando();
    let (server, other) = (S3Server::start(), S3Server::start());
    let mut pando = Pando::up_with(options(&server));
    fs::write(pando.path("file"), seeded(1, 100_000)).unwrap();
    let (right, wrong) = (server.endpoint(), other.endpoint());
    let right = ("AWS_ENDPOINT_URL", &*right);
    for (variables, expected) in [
        (&[("AWS_ENDPOINT_URL", &*wrong)][..], "is not this cluster's"),
        (&[right, ("AWS_SECRET_ACCESS_KEY", "wrong")], "does not accept the credentials"),
        (&[right, ("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")], "no usable S3 credentials"),
    ] {
        let message = read_elsewhere(&pando, variables).unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
    // The endpoint is set on the server alone. Any other host would end at the mock proxy.
    assert_same_bytes(&read_elsewhere(&pando, &[("AWS_ENDPOINT_URL", "")]).unwrap(), &seeded(1, 100_000));
    pando.stop();
    *pando.options_mut() = options(&other);
    assert!(pando.try_start().unwrap_err().contains("is not this cluster's"));
}

#[test]
fn bucket_without_an_identity_object_gets_one() {
    needs::pando();
    let server = S3Server::start();
    let mut pando = Pando::up_with(options(&server));
    let identity = server.bucket().join(pando.json("status")["cluster"].as_str().unwrap()).join("IDENTITY");
    // A cluster of version 0.1.0 has neither file.
    fs::remove_file(pando.data().join("meta/BUCKET")).unwrap();
    fs::remove_file(&identity).unwrap();
    pando.restart();
    fs::write(pando.path("file"), seeded(1, 1 << 20)).unwrap();
    // If the identity is deleted by mistake, the segments still prove that the bucket is right.
    fs::remove_file(&identity).unwrap();
    pando.restart();
    assert_same_bytes(&fs::read(pando.path("file")).unwrap(), &seeded(1, 1 << 20));
    assert!(identity.exists());
}

#[test]
fn without_ca_certificates_http_works_and_https_says_what_to_install() {
    needs::pando();
    let (server, empty) = (S3Server::start(), scratch());
    let mut options = options(&server);
    options.envs.push(("SSL_CERT_FILE".into(), "/dev/null".into()));
    options.envs.push(("SSL_CERT_DIR".into(), empty.path().display().to_string()));
    Pando::up_with(options.clone()).stop();
    options.envs.push(("AWS_ENDPOINT_URL".into(), server.endpoint().replace("http", "https")));
    let pando = Pando::prepare(options);
    let message = assert_one_line_error(&run(pando.command(), DEADLINE), 1);
    assert!(message.contains("install the package ca-certificates"), "{message}");
    assert!(message.contains("SSL_CERT_FILE: /dev/null holds no certificate"), "{message}");
}

#[test]
fn invalid_proxy_is_named_and_not_bypassed() {
    needs::pando();
    let server = S3Server::start();
    let mut options = options(&server);
    options.envs.push(("HTTP_PROXY".into(), "htp://user:secret@127.0.0.1:1".into()));
    options.envs.extend(["NO_PROXY", "AWS_PROXY_URL"].map(|name| (name.into(), String::new())));
    let pando = Pando::prepare(options);
    let message = assert_one_line_error(&run(pando.command(), DEADLINE), 1);
    assert!(message.contains("HTTP_PROXY cannot be used") && !message.contains("secret"), "{message}");
}
