//! Python bindings for cluster members. Python passes in the settings, and receives a handle.

use std::collections::BTreeMap;
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::store;
use coterie_macros::shielded;
use coterie_net::client::{Endpoints, Local};
use coterie_net::node::{
    self, Certificates, Config, Member, MemberFailure, MemberPart, SecretSource, StartError,
};
use coterie_net::rpc::{Authority, Pem, path_of};
use pyo3::prelude::*;
use pyo3::types::{IntoPyDict, PyBool, PyBytes, PyDict, PyList};

use super::client::ClientCore;
use crate::errors;

/// Converts a Python value to one of a member's settings. `FromPyObject` cannot be used instead, because some
/// of the settings' types belong to other crates.
pub(crate) trait Setting: Sized {
    fn read(value: &Bound<'_, PyAny>) -> PyResult<Self>;
}

macro_rules! extracted {
    ($($type:ty),*) => { $(
        impl Setting for $type {
            fn read(value: &Bound<'_, PyAny>) -> PyResult<Self> {
                value.extract()
            }
        }
    )* };
}
extracted!(bool, u16, u64, usize, Duration, String, PathBuf, BTreeMap<String, String>);

impl<T: Setting> Setting for Option<T> {
    fn read(value: &Bound<'_, PyAny>) -> PyResult<Self> {
        if value.is_none() { Ok(None) } else { T::read(value).map(Some) }
    }
}

/// `None` or `True` selects the current OS user's default secret, which is used on loopback addresses. `False`
/// means no secret. Any other value is either the secret as bytes or the path of a file that holds it.
impl Setting for SecretSource {
    fn read(secret: &Bound<'_, PyAny>) -> PyResult<Self> {
        if secret.is_none() || secret.is(PyBool::new(secret.py(), true)) {
            return Ok(Self::Automatic);
        }
        if secret.is_instance_of::<PyBool>() {
            return Ok(Self::None);
        }
        Ok(match pem(secret)? {
            Pem::Bytes(bytes) => Self::Bytes(bytes),
            Pem::File(path) => Self::File(path),
        })
    }
}

impl Setting for Certificates {
    fn read(files: &Bound<'_, PyAny>) -> PyResult<Self> {
        let (certificate, key, authority) = files.extract()?;
        Ok(Self { certificate: pem(&certificate)?, key: pem(&key)?, authority: pem(&authority)? })
    }
}

/// Reads a PEM argument, which is either the content as bytes or a path.
fn pem(file: &Bound<'_, PyAny>) -> PyResult<Pem> {
    let bytes = file.cast::<PyBytes>().map(|bytes| Pem::Bytes(bytes.as_bytes().to_vec()));
    bytes.or_else(|_| file.extract().map(Pem::File))
}

/// Returns the addresses of a cluster's members, with the credentials that a client needs to connect.
pub(crate) fn endpoints(
    addresses: Vec<String>,
    cluster: String,
    secret: &SecretSource,
    tls: Option<&Certificates>,
) -> PyResult<Endpoints> {
    let tls = tls.map(Certificates::load).transpose().map_err(errors::config)?;
    // If a host name fails to resolve, do not treat it as loopback: it may later resolve to any address.
    let is_loopback = |address: &String| {
        address.to_socket_addrs().is_ok_and(|mut resolved| resolved.all(|address| address.ip().is_loopback()))
    };
    // Only the default secret depends on whether the addresses are loopback addresses. With any other secret
    // setting, skip the DNS lookup.
    let loopback =
        matches!(secret, SecretSource::Automatic) && tls.is_none() && addresses.iter().all(is_loopback);
    let secret = secret.load(&cluster, loopback).map_err(errors::config)?;
    Ok(Endpoints { addresses, cluster, secret, tls, stays: false, directory: None })
}

/// A running member.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct MemberCore {
    member: Arc<Member>,
}

#[shielded]
#[pymethods]
impl MemberCore {
    #[new]
    fn new(py: Python<'_>, settings: BTreeMap<String, Bound<'_, PyAny>>) -> PyResult<Self> {
        let mut config = Config::new("", "");
        for (name, value) in &settings {
            coterie_net::Config!(config, name.as_str(), value);
        }
        let member = py.detach(|| Member::start(&config)).map_err(|error| start_error(py, &error))?;
        Ok(Self { member: Arc::new(member) })
    }

    /// Return a client that sends its requests to this member, within the process.
    fn client(&self, grace: Option<f64>) -> PyResult<ClientCore> {
        let local = Local::start(&self.member).map_err(errors::no_thread)?;
        Ok(ClientCore::over(local, grace))
    }

    #[getter]
    fn id(&self) -> u64 {
        self.member.id().0
    }

    #[getter]
    fn name(&self) -> &str {
        self.member.name()
    }

    /// The address at which the member listens.
    #[getter]
    fn address(&self) -> String {
        self.member.address().to_string()
    }

    /// Return the status of the member, in plain values.
    fn status<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let status = py.detach(|| self.member.status());
        let fields = PyDict::new(py);
        fields.set_item("id", status.member.id.0)?;
        fields.set_item("name", &status.member.name)?;
        fields.set_item("role", part(status.part))?;
        fields.set_item("term", status.member.term)?;
        fields.set_item("leader", status.member.leader.map(|leader| leader.0))?;
        fields.set_item("last", status.member.last)?;
        fields.set_item("commit", status.member.commit)?;
        fields.set_item("applied", status.member.applied)?;
        fields.set_item("pending", status.member.pending)?;
        fields.set_item("address", &status.address)?;
        fields.set_item("revision", status.revision)?;
        fields.set_item("syncs", status.syncs)?;
        fields.set_item("has_met_cluster", status.has_met_cluster)?;
        fields.set_item("met_address", &status.met_address)?;
        let members = PyList::empty(py);
        for member in &status.members {
            let each = PyDict::new(py);
            each.set_item("id", member.id.0)?;
            each.set_item("name", &member.name)?;
            each.set_item("address", &member.address)?;
            each.set_item("votes", member.vote.is_some())?;
            each.set_item("connected", status.connected.contains(&member.id))?;
            members.append(each)?;
        }
        fields.set_item("members", members)?;
        fields.set_item("network", status.network.each().into_py_dict(py)?)?;
        Ok(fields)
    }

    /// Return the error that made the member stop by itself, or None.
    fn failure(&self, py: Python<'_>) -> Option<PyErr> {
        self.member.failure().map(|failure| failed(py, &failure))
    }

    /// Return whether the member has ended.
    fn has_ended(&self) -> bool {
        self.member.has_ended()
    }

    /// Wait at most ``timeout`` seconds for the member to end, and return whether it has ended.
    fn wait(&self, py: Python<'_>, timeout: f64) -> bool {
        let timeout = Duration::try_from_secs_f64(timeout).unwrap_or(Duration::MAX);
        py.detach(|| self.member.wait(timeout))
    }

    /// Stop the member gracefully.
    fn close(&self, py: Python<'_>) {
        py.detach(|| self.member.close());
    }

    /// Stop the member as SIGKILL would.
    fn kill(&self, py: Python<'_>) {
        py.detach(|| self.member.kill());
    }

    /// Let peers connect to a member that is joining the cluster.
    fn admit_peers(&self) {
        self.member.admit_peers();
    }

    /// Cut the member off from the peer called ``name``.
    fn partition(&self, py: Python<'_>, name: &str) {
        py.detach(|| self.member.partition(name));
    }

    /// Connect the member to all its peers again.
    fn heal(&self, py: Python<'_>) {
        py.detach(|| self.member.heal());
    }
}

fn part(part: MemberPart) -> &'static str {
    match part {
        MemberPart::Waiting => "waiting",
        MemberPart::Learner => "observer",
        MemberPart::Follower => "follower",
        MemberPart::Candidate => "candidate",
        MemberPart::Leader => "leader",
    }
}

fn start_error(py: Python<'_>, error: &StartError) -> PyErr {
    match error {
        StartError::Config(error) => errors::config(error),
        StartError::Failure(failure) => failed(py, failure),
    }
}

fn failed(py: Python<'_>, failure: &MemberFailure) -> PyErr {
    match failure {
        MemberFailure::Storage { path, offset, .. } => {
            errors::storage(py, &failure.to_string(), &path.to_string_lossy(), *offset)
        }
        MemberFailure::Refused { complaint } => errors::config(complaint),
        MemberFailure::Internal { complaint } => errors::internal(complaint),
    }
}

/// Truncate a member's write-ahead log at the first corruption. Return its file and offset, or None if the
/// log is intact.
#[shielded]
#[pyfunction]
pub(crate) fn accept_loss(py: Python<'_>, data_dir: PathBuf) -> PyResult<Option<(PathBuf, u64)>> {
    py.detach(|| node::accept_loss(&data_dir)).map_err(|error| start_error(py, &error))
}

/// The data of a stopped member, read from its directory.
#[pyclass(frozen, name = "StoppedMember", module = "coterie._coterie")]
pub(crate) struct PyStoppedMember(node::StoppedMember);

#[shielded]
#[pymethods]
impl PyStoppedMember {
    #[new]
    fn new(py: Python<'_>, data_dir: PathBuf, quota: Option<u64>) -> PyResult<Self> {
        let read = py.detach(|| node::StoppedMember::read(&data_dir, quota));
        read.map(Self).map_err(|error| start_error(py, &error))
    }

    /// Return whether the directory records the storage quota that applies to its log.
    fn knows_quota(&self) -> bool {
        self.0.knows_quota
    }

    /// Return the member's name, whether its directory has all acknowledged writes, the term and the index of
    /// its last entry, and the revision.
    fn describe(&self) -> (&str, bool, u64, u64, u64) {
        let member = &self.0;
        (&member.name, member.is_complete, member.last.term, member.last.index, member.revision())
    }

    /// Return the identity of the store, and the store and the revision from which it was restored. 0 is unknown.
    fn lineage(&self) -> (u64, (u64, u64)) {
        (self.0.identity(), self.0.origin)
    }

    /// Write all keys to a file. Return the revision, and the number of keys and bytes.
    fn backup(&self, py: Python<'_>, path: PathBuf) -> PyResult<(u64, u64, u64)> {
        super::backup::warn_if_inexact(self.0.dating());
        let saved =
            py.detach(|| self.0.save(&path)).map_err(|error| errors::unwritable(py, &path, &error))?;
        Ok((saved.revision, saved.keys, saved.bytes))
    }
}

/// Create a member's directory from a backup. Return the revision at which the member begins, the number of keys
/// that have expired, and the number that expire later.
#[shielded]
#[pyfunction]
#[pyo3(signature = (file, data_dir, cluster, name, peers, quota, start = None))]
#[expect(clippy::too_many_arguments, reason = "they are the options of `coterie restore`")]
pub(crate) fn restore(
    py: Python<'_>,
    file: PathBuf,
    data_dir: PathBuf,
    cluster: String,
    name: String,
    peers: BTreeMap<String, String>,
    quota: u64,
    start: Option<u64>,
) -> PyResult<(u64, u64, u64)> {
    let member = node::RestoreTarget { data_dir, cluster, name, peers, quota, start };
    let restored = py.detach(|| node::restore(&file, &member)).map_err(|error| start_error(py, &error))?;
    Ok((restored.revision, restored.expired, restored.expiring))
}

/// Create a certificate authority, and return its certificate and its key, in PEM.
#[shielded]
#[pyfunction]
pub(crate) fn make_authority(py: Python<'_>) -> PyResult<(String, String)> {
    let made = py.detach(Authority::new).map_err(errors::config)?;
    Ok((made.certificate().to_owned(), made.key().to_owned()))
}

/// Issue a certificate with a name, for these hosts, and return it with its key, in PEM.
///
/// The certificate and key arguments must belong to an authority created by `make_authority`.
#[shielded]
#[pyfunction]
pub(crate) fn make_certificate(
    py: Python<'_>,
    certificate: &str,
    key: &str,
    name: &str,
    hosts: Vec<String>,
) -> PyResult<(String, String)> {
    let issued = py.detach(|| Authority::from_pem(certificate, key)?.issue(name, &hosts));
    issued.map(|issued| (issued.certificate, issued.key)).map_err(errors::config)
}

/// Return the expiry (Unix time) of a chain's first certificate and of its signers, and whether each is an authority.
///
/// Both arguments are PEM. Damaged certificates, keys, revocation lists and comments are skipped.
#[shielded]
#[pyfunction]
pub(crate) fn read_certificates(chain: &[u8], authorities: &[u8]) -> Vec<(i64, bool)> {
    path_of(chain, authorities).into_iter().map(|it| (it.expires, it.is_authority)).collect()
}

/// Derive a user's named secret from the cluster's secret.
#[shielded]
#[pyfunction]
pub(crate) fn named_secret(user: &str, cluster: &str, secret: &Bound<'_, PyAny>) -> PyResult<String> {
    match SecretSource::read(secret)?.load(cluster, true).map_err(errors::config)? {
        // Members always derive a user's secret directly from the cluster's secret. They would reject a
        // secret that was derived from another user's secret.
        Some(secret) if secret.user().is_none() => Ok(secret.named(user)),
        _ => Err(errors::config("secret: a named secret is made from the cluster's own secret")),
    }
}

/// Return a differential backup computed from two full backups. With ``combines``, return a full backup built from a
/// base backup and a differential one.
#[shielded]
#[pyfunction]
pub(crate) fn compare_backups(
    py: Python<'_>,
    base: PathBuf,
    other: PathBuf,
    combines: bool,
) -> PyResult<Vec<u8>> {
    let compared = py.detach(|| {
        let read =
            |path: &PathBuf| std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()));
        let compare = if combines { store::combine_backups } else { store::differential_backup };
        compare(&read(&base)?.into(), &read(&other)?.into())
            .map_err(|(is_base, what)| format!("{}: {what}", if is_base { &base } else { &other }.display()))
    });
    compared.map_err(errors::config)
}
