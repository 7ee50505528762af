//! The errors of the proxy. Each message is written for the operator, and appears in the log or a Node condition.

use std::fmt::Display;
use std::net::IpAddr;
use std::process::ExitStatus;
use std::sync::Arc;

use base::error::BoxError;
use ipnet::IpNet;

/// A failure to configure the host network or to run the dataplane.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// A system call, a netlink request or another step failed.
    #[error("{operation}: {cause}")]
    Operation {
        /// The step that failed, or the advice for the operator.
        operation: String,
        /// The underlying error.
        cause: Arc<dyn std::error::Error + Send + Sync>,
    },
    /// `nft` rejected a script.
    #[error("nft failed ({status}; {advice}): {stderr}")]
    Nft {
        /// The exit status of `nft`.
        status: ExitStatus,
        /// The likely remedy.
        advice: &'static str,
        /// The start of the error output.
        stderr: String,
    },
    /// A program could not be run, timed out or exited with an error.
    #[error(transparent)]
    Command(Arc<base::command::Error>),
    /// firewalld was reloaded but does not have the cluster's policy.
    #[error("firewalld has not loaded the policy {name}-fw; see its journal")]
    FirewalldPolicyMissing {
        /// The prefix of the policy's name.
        name: String,
    },
    /// A network interface was deleted by another program.
    #[error("{name} is gone")]
    InterfaceGone {
        /// The name of the interface.
        name: String,
    },
    /// An address of the machine lies in the Service CIDR. The operator must change one of them.
    #[error("the address {address} of {interface} lies in service-cluster-ip-range {range}; give the machine another")]
    AddressInServiceCidr {
        /// The conflicting IP address.
        address: IpAddr,
        /// The interface that has the address.
        interface: String,
        /// The Service CIDR.
        range: IpNet,
    },
    /// The kernel lacks IPv6, or disables it on new interfaces.
    #[error(
        "IPv6 is disabled on this machine: set the sysctl net.ipv6.conf.all.disable_ipv6 to 0, and boot without \
         ipv6.disable=1"
    )]
    Ipv6Disabled,
    /// The pods' MTU is below the minimum of IPv6.
    #[error("the pods' MTU is {mtu}, and IPv6 needs 1280: raise the MTU of the machine's interface")]
    MtuTooSmall {
        /// The MTU of the machine's interface less the tunnel's overhead, in bytes.
        mtu: u32,
    },
    /// The thread of the network probe has ended.
    #[error("the probe's thread has ended")]
    ProbeStopped,
    /// The dataplane process has exited.
    #[error("it exited")]
    DataplaneExited,
    /// The task that supervises the dataplane has ended.
    #[error("the dataplane's supervisor has stopped")]
    SupervisorStopped,
    /// An essential task has ended.
    #[error(transparent)]
    Task(Arc<base::task::Failure>),
}

impl Error {
    /// Returns a function for `map_err` that adds the failed operation to an error.
    pub(crate) fn context<E: Into<BoxError>>(operation: impl Display) -> impl FnOnce(E) -> Self {
        move |cause| Self::Operation { operation: operation.to_string(), cause: Into::<BoxError>::into(cause).into() }
    }
}

impl From<base::command::Error> for Error {
    fn from(error: base::command::Error) -> Self {
        Self::Command(Arc::new(error))
    }
}

impl From<base::task::Failure> for Error {
    fn from(failure: base::task::Failure) -> Self {
        Self::Task(Arc::new(failure))
    }
}

/// Errors are equal if their messages are, so that a failure that repeats is published only once.
impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}
