//! The compiled part of `coterie.balance.Proxy`, on top of `crate::routing::proxy`.
#![forbid(unsafe_code)]

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coterie_macros::shielded;
use crossbeam_channel::{Sender, bounded};
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;

use super::balance::{PyBalancer, SharedBalancer};
use crate::base::descriptors::forks;
use crate::bindings::errors;
use crate::pool::gate;
use crate::routing::balance::{BackendIndex, LayerView, RequestOutcome};
use crate::routing::proxy::{
    CertificateFiles, Chooser, HealthCheck, Proxy, ProxyCounters, ProxyRoute, ProxySettings, Stickiness,
    TrustedProxies,
};

/// The settings of `coterie.balance.Proxy`, which has checked them. Times are in seconds.
#[derive(FromPyObject)]
struct ProxyArguments {
    tcp: bool,
    timeout: f64,
    connect_timeout: f64,
    connections: usize,
    requests: Option<u32>,
    queue_timeout: f64,
    check: Option<String>,
    check_host: Option<String>,
    check_status: Option<u16>,
    buffer_max: Option<u64>,
    trusted_proxies: Option<Vec<(IpAddr, u8)>>,
    sticky: Option<String>,
    certificate: Option<(PathBuf, PathBuf)>,
    authorities: PathBuf,
    needs_authorities: bool,
    backend_alpn: Option<String>,
    proxy_protocol: bool,
    send_proxy_protocol: Option<u8>,
    access_log: Option<PathBuf>,
}

impl From<ProxyArguments> for ProxySettings {
    fn from(arguments: ProxyArguments) -> Self {
        Self {
            is_tcp: arguments.tcp,
            timeout: Duration::from_secs_f64(arguments.timeout),
            connect_timeout: Duration::from_secs_f64(arguments.connect_timeout),
            connections_max: arguments.connections,
            requests_max: arguments.requests,
            queue_timeout: Duration::from_secs_f64(arguments.queue_timeout),
            check: arguments.check.map(|path| HealthCheck {
                path,
                host: arguments.check_host,
                status: arguments.check_status,
            }),
            buffer_max: arguments.buffer_max,
            trusted_proxies: arguments.trusted_proxies.map(TrustedProxies),
            stickiness: arguments.sticky.as_deref().and_then(|sticky| sticky.split_once(':')).map(
                |(kind, name)| {
                    if kind == "cookie" {
                        Stickiness::Cookie(name.to_owned())
                    } else {
                        Stickiness::Header(name.to_owned())
                    }
                },
            ),
            needs_authorities: arguments.needs_authorities,
            certificate: arguments
                .certificate
                .map(|(certificate, key)| CertificateFiles { certificate, key }),
            authorities: arguments.authorities,
            backend_protocols: arguments.backend_alpn.map(String::into_bytes).into_iter().collect(),
            reads_preface: arguments.proxy_protocol,
            writes_preface: arguments.send_proxy_protocol,
            access_log: arguments.access_log,
        }
    }
}

/// A balancer, as a proxy uses it.
struct ProxyBalancer {
    balancer: Arc<SharedBalancer>,
    view: LayerView,
    /// Tells a thread of its own that the balancer has something to log. That needs the interpreter, for which no request
    /// may wait.
    news: Sender<()>,
}

impl ProxyBalancer {
    fn start(balancer: &PyBalancer) -> PyResult<Arc<dyn Chooser>> {
        if balancer.shared.has_clock() {
            return Err(errors::ConfigError::new_err(
                "the balancer has a clock of its own, which a proxy cannot read; build it without `clock`",
            ));
        }
        let (news, received) = bounded(1);
        // The thread ends when the proxy drops the sender, and does not keep the balancer alive.
        let shared = Arc::downgrade(&balancer.shared);
        std::thread::Builder::new().name("coterie-proxy-log".to_owned()).spawn(move || {
            while received.recv().is_ok() {
                let Some(shared) = shared.upgrade() else { return };
                let _inside = gate::enter();
                // A failure concerns a log record, and nobody could be told.
                let _ = Python::try_attach(|py| shared.report(py));
            }
        })?;
        Ok(Arc::new(Self { balancer: Arc::clone(&balancer.shared), view: balancer.view.clone(), news }))
    }
}

impl Chooser for ProxyBalancer {
    fn pick(&self, key: &str, exclude: &[BackendIndex]) -> Result<(BackendIndex, Arc<str>), String> {
        self.balancer.pick_address(&self.view, key, exclude)
    }

    fn pick_despite_ejection(
        &self,
        key: &str,
        exclude: &[BackendIndex],
    ) -> Result<(BackendIndex, Arc<str>), String> {
        self.balancer.pick_address(&self.view.without_health(), key, exclude)
    }

    fn done(&self, slot: BackendIndex, outcome: RequestOutcome) {
        if self.balancer.done_at(&self.view, slot, outcome) {
            let _ = self.news.try_send(()); // if it is full, the thread looks soon anyway
        }
    }

    fn addresses(&self) -> Vec<(BackendIndex, Arc<str>)> {
        self.balancer.addresses(&self.view)
    }
}

/// The compiled base class of `coterie.balance.Proxy`.
#[pyclass(frozen, subclass, name = "Proxy", module = "coterie._coterie")]
pub(in crate::bindings) struct PyProxy {
    balancers: Vec<Py<PyBalancer>>,
    address: SocketAddr,
    /// `None` once it is closed.
    running: Mutex<Option<Proxy>>,
    /// The value of [`forks`] in the process that has the proxy's thread.
    home: u64,
}

#[shielded]
#[pymethods]
impl PyProxy {
    #[new]
    fn new(
        py: Python<'_>,
        listen: &str,
        balancer: Bound<'_, PyBalancer>,
        routes: Vec<(String, String, Bound<'_, PyBalancer>)>,
        settings: ProxyArguments,
    ) -> PyResult<Self> {
        let Ok(address) = listen.parse() else {
            return Err(errors::ConfigError::new_err(format!("listen is {listen:?}; it must be host:port")));
        };
        let mut balancers = Vec::new();
        let mut chooser = |balancer: Bound<'_, PyBalancer>| {
            balancer.get().shared.reseed_after_fork(py)?;
            let chooser = ProxyBalancer::start(balancer.get());
            balancers.push(balancer.unbind());
            chooser
        };
        let routes = routes
            .into_iter()
            .map(|(host, prefix, balancer)| Ok((ProxyRoute { host, prefix }, chooser(balancer)?)));
        let routes = routes.collect::<PyResult<_>>()?;
        let (chooser, settings) = (chooser(balancer)?, settings.into());
        let proxy = py.detach(|| Proxy::start(address, chooser, routes, settings))?;
        Ok(Self { address: proxy.address(), balancers, running: Mutex::new(Some(proxy)), home: forks() })
    }

    /// The address at which the proxy listens.
    #[getter(_address)]
    fn address(&self) -> String {
        self.address.to_string()
    }

    /// Return the numbers of `ProxyStats`; None after the end.
    #[pyo3(name = "_counters")]
    fn counters(&self) -> Option<(u64, u64, u64, u64, u64, u64)> {
        self.with(|proxy| {
            let ProxyCounters { connections, connections_open, requests, requests_open, repeated, refused } =
                proxy.counters();
            let counters = [connections, connections_open, requests, requests_open, repeated, refused];
            counters.map(|counter| counter.load(Relaxed)).into()
        })
    }

    /// Return whether a client has connected whose first request has not arrived yet.
    #[pyo3(name = "_has_newcomers")]
    fn has_newcomers(&self) -> bool {
        self.with(Proxy::newcomers).is_some_and(|count| count > 0)
    }

    /// Take no more connections and requests.
    #[pyo3(name = "_refuse_more")]
    fn refuse_more(&self) {
        self.with(Proxy::refuse_more);
    }

    /// End all connections.
    #[pyo3(name = "_end")]
    fn end(&self, py: Python<'_>) {
        let proxy = self.running.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.drop_proxy(py, proxy);
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.balancers.iter().try_for_each(|balancer| visit.call(balancer))
    }
}

impl PyProxy {
    /// Calls `body` with the proxy if it runs, and in this process.
    fn with<R>(&self, body: impl FnOnce(&Proxy) -> R) -> Option<R> {
        // A forked child lacks the proxy's thread, and another thread may have held the lock at the fork.
        if forks() != self.home {
            return None;
        }
        self.running.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(body)
    }

    fn drop_proxy(&self, py: Python<'_>, proxy: Option<Proxy>) {
        if forks() == self.home {
            // This waits for the proxy's thread, so other threads get the interpreter meanwhile.
            py.detach(|| drop(proxy));
        } else {
            std::mem::forget(proxy); // the thread is the parent's
        }
    }
}

impl Drop for PyProxy {
    fn drop(&mut self) {
        let proxy = self.running.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        if proxy.is_some() {
            Python::attach(|py| self.drop_proxy(py, proxy));
        }
    }
}
