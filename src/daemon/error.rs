//! The errors of this crate. Each message names the cause and, if the user can fix it, the remedy.

use std::net::IpAddr;
use std::path::PathBuf;

use base::error::BoxError;

/// The result of an operation on this machine's installation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from preparing, starting, running or removing hactl on this machine.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting must be corrected.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The data directory is in a state that does not allow the operation.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// An address, a name or a range must be corrected.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// Another Docker Engine must be selected.
    #[error(transparent)]
    DockerHost(#[from] DockerHostError),
    /// The systemd unit cannot be installed or controlled.
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    /// The cluster could not be created or joined.
    #[error(transparent)]
    Master(#[from] master::Error),
    /// A restore, a recovery or a replacement must not go ahead.
    #[error(transparent)]
    Refused(#[from] crate::recovery_refusal::Refusal),
    /// The cloud provider cannot be used with these settings.
    #[error(transparent)]
    Cloud(BoxError),
    /// These pods run, and only the daemon can stop them gracefully.
    #[error("hactl does not run on this machine, but pods do ({0}); start it, so that it can stop them")]
    PodsWithoutDaemon(String),
    /// These pods run although the kubelet was asked to stop all.
    #[error(
        "pods still run on this machine ({0}); if they are new, keep others away with `kubectl cordon`, and run this \
         again in a minute"
    )]
    PodsStillRunning(String),
    /// A role ended before shutdown without reporting an error.
    #[error("a role exited unexpectedly; see the log above")]
    RoleExited,
    /// A system call or a component failed. The operation can be retried once `source` is fixed.
    #[error("{operation}")]
    Failed {
        /// The operation that failed, and the remedy if one is known.
        operation: String,
        /// The error of the system call or component.
        source: BoxError,
    },
}

/// A setting that must be corrected. `origin` is the flag, the variable or the `file:line` that set it.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The settings file cannot be read.
    #[error("cannot read the settings file {}", .path.display())]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The settings file is not valid YAML, or not a mapping.
    #[error("{file} is not a YAML mapping of settings to values")]
    Malformed {
        /// The path of the file.
        file: String,
        /// The underlying error.
        source: serde_yaml::Error,
    },
    /// An older or a newer hactl has recorded this setting in the data directory.
    #[error(
        "hactl.json in the data dir records the setting `{0}`, which this version does not have; run the version that \
         recorded it, or remove it from `settings` in that file to continue without it"
    )]
    UnknownRecorded(String),
    /// The YAML value is not of the `expected` shape.
    #[error("{origin}: {name} must be {expected}")]
    WrongShape {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// The name of the setting.
        name: String,
        /// The shape that the value must have.
        expected: &'static str,
    },
    /// The setting is unknown, or its value is invalid or conflicts with another.
    #[error("{origin}: {error}")]
    Invalid {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// What is wrong.
        error: ::settings::Error,
    },
    /// The value differs from the one that `init` `fixed` for the whole cluster.
    #[error(
        "{origin}: {name} = {value}, but `hactl cluster init` fixed it at {fixed} for this whole cluster, and its \
         addresses are in use: remove the setting there. Only a new cluster can use another value"
    )]
    Immutable {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// The name of the setting.
        name: &'static str,
        /// The value as it was given.
        value: String,
        /// The cluster's value.
        fixed: String,
    },
}

/// A state of the data directory that prevents an operation.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Neither `init` nor `join` has completed in the directory.
    #[error(
        "{} does not belong to a cluster; run `hactl cluster init` or `hactl cluster join` first, or give --data-dir",
        .0.display()
    )]
    NotInstalled(PathBuf),
    /// The directory has a format before [`state::DATA_FORMAT`].
    #[error(
        "{dir} was written by an earlier hactl, from which there is no upgrade; nothing was changed. Keep using that \
         hactl, or delete the data and start over: `hactl local down --delete --dir DIR` for the local cluster in \
         DIR, otherwise `hactl cluster leave --force --data-dir {dir}`. \
         See docs/guides/upgrades.md#oldest-supported-build",
        dir = .0.display()
    )]
    OlderFormat(PathBuf),
    /// The directory has a format after [`state::DATA_FORMAT`].
    #[error("{} was written by a newer hactl: install that one here again; nothing was changed", .0.display())]
    NewerFormat(PathBuf),
    /// `init` or `join` has already completed in the directory.
    #[error(
        "{} already belongs to cluster {cluster_id} as `{name}`; `hactl cluster leave` undoes that and keeps volume \
         data, or give another --data-dir",
        .dir.display()
    )]
    AlreadyInstalled {
        /// The data directory.
        dir: PathBuf,
        /// The ID of the cluster that the directory belongs to.
        cluster_id: String,
        /// The name of this machine in that cluster.
        name: String,
    },
    /// The directory holds an `entry` that `init` or `join` must not remove.
    #[error("{} is not empty (it holds {entry}) and is not a data dir; use an empty --data-dir", .dir.display())]
    NotEmpty {
        /// The data directory.
        dir: PathBuf,
        /// The name of the first such entry.
        entry: String,
    },
    /// A path for the user's files is inside this entry of a data directory.
    #[error(
        "{} belongs to hactl, which may delete it with all that it holds; choose a place outside the data dir",
        .0.display()
    )]
    OwnedPath(PathBuf),
    /// Another process holds the directory's lock.
    #[error("another `hactl run` uses {}; stop it first", .0.display())]
    Locked(PathBuf),
    /// The process that holds the lock did not exit after SIGTERM.
    #[error("`hactl run` on {} did not exit; kill it and run this again", .0.display())]
    StopTimeout(PathBuf),
    /// Stopping the process that holds the lock would also stop the container of the calling process.
    #[error(
        "the process of {} is PID 1 of this container: stop the container, and run this in another one on the same \
         volume (`docker compose run --rm`). Nothing was changed",
        .0.display()
    )]
    LockedByContainerInit(PathBuf),
    /// `hactl cluster snapshot restore` began to replace the database and did not finish.
    #[error(
        "a restore into {dir} was interrupted. If no other master serves, run `hactl cluster snapshot restore` again; \
         otherwise rejoin them with `hactl cluster replace --data-dir {dir}`",
        dir = .0.display()
    )]
    RestoreInterrupted(PathBuf),
    /// `hactl cluster recover` began to rewrite the membership and did not finish.
    #[error(
        "a recovery of {dir} was interrupted. If the other masters are lost, complete it with `hactl cluster recover \
         --from-this-member --data-dir {dir}`; if they serve, rejoin them with `hactl cluster replace --data-dir \
         {dir}`",
        dir = .0.display()
    )]
    RecoveryInterrupted(PathBuf),
    /// The installation is neither a master nor a node.
    #[error("{} records no role; join this machine again", .0.display())]
    NoRole(PathBuf),
    /// The operation needs the master role.
    #[error("this machine is not a master; nodes detect address changes")]
    NotAMaster,
}

/// An address, a machine name or a CIDR range that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The text is not `host` or `host:port`.
    #[error("`{0}` is not a host name or an address, with an optional port")]
    Malformed(String),
    /// An IPv6 address is followed by a port, but is not in brackets.
    #[error("an IPv6 address with a port needs brackets: write '{0}'")]
    MissingBrackets(std::net::SocketAddr),
    /// No address was given, and the machine has none to use as the default.
    #[error(
        "this machine has no IP address that other machines can reach; add one, or give --advertise (127.0.0.1 for a \
         cluster on this machine only)"
    )]
    NoDefault,
    /// The advertised address is unspecified, a multicast address, or an IPv6 address that is not routed.
    #[error("--advertise {0} is not the address of one machine; give the address that others reach this one at")]
    NotUnicast(IpAddr),
    /// The advertised address is an IPv6 address, and the listen addresses are not.
    #[error(
        "--advertise {0} is an IPv6 address, but the master listens on IPv4 only: give an IPv4 address, or add \
         --listen-api '[::]:6443' --listen-peer '[::]:6444'"
    )]
    NotListeningOnIpv6(IpAddr),
    /// The advertised `address` is on a link where this machine has the address `own`.
    #[error(
        "--advertise {address} is not an address of this machine, which has {own} on that link. For the address of a \
         load balancer, use --tls-san"
    )]
    OtherMachine {
        /// The rejected address.
        address: IpAddr,
        /// The address of this machine on the same link.
        own: IpAddr,
    },
    /// The listen `address` of `setting` cannot be bound.
    #[error(
        "cannot listen on {address}: {reason}; stop what uses it (`ss -ltnp` shows it), or choose another with \
         --{setting}"
    )]
    CannotListen {
        /// The rejected address.
        address: std::net::SocketAddr,
        /// The name of the setting.
        setting: &'static str,
        /// The error of the system call.
        reason: std::io::Error,
    },
    /// No name was given, and the machine has no host name.
    #[error("this machine has no usable host name; give one with --node-name")]
    NoHostName,
    /// The machine's name is not a DNS subdomain.
    #[error("`{0}` cannot be a node's name (letters a-z, digits, `-`, `.`); give another with --node-name")]
    InvalidName(String),
    /// The pod and Service CIDRs overlap.
    #[error(
        "cluster-cidr {pods} and service-cluster-ip-range {services} overlap: pods and Services need ranges of their \
         own; choose another with --service-cluster-ip-range, such as 10.96.0.0/16, or with --cluster-cidr"
    )]
    RangesOverlap {
        /// The pod CIDR.
        pods: ipnet::IpNet,
        /// The Service CIDR.
        services: ipnet::IpNet,
    },
    /// The `range` of `setting` overlaps the route to `network`.
    #[error(
        "{range} overlaps {network} of the interface {interface} of this host; choose another range with --{setting}, \
         such as {}",
        example_range(.range)
    )]
    RangeInUse {
        /// The CIDR range of the cluster.
        range: ipnet::IpNet,
        /// The name of the setting.
        setting: &'static str,
        /// The destination of this machine's route.
        network: ipnet::IpNet,
        /// The network interface of the route.
        interface: String,
    },
    /// No pod CIDR is left for a local cluster.
    #[error("every range of 10.128.0.0/9 is in use here; give --cluster-cidr")]
    NoFreeRange,
}

fn example_range(range: &ipnet::IpNet) -> &'static str {
    if range.addr().is_ipv4() { "10.200.0.0/16" } else { "one within fd00:10:200::/48" }
}

/// A selection of a Docker Engine that a node cannot use.
#[derive(Debug, thiserror::Error)]
pub enum DockerHostError {
    /// The selected Docker context is not in the configuration directory.
    #[error(
        "the Docker context {name:?} does not exist in {}; select an engine with --docker-host",
        .config_dir.display()
    )]
    UnknownContext {
        /// The name of the Docker context.
        name: String,
        /// Docker's configuration directory.
        config_dir: PathBuf,
    },
    /// The `host` that `origin` selects is not a Unix socket.
    #[error(
        "{origin} selects the Docker Engine at {host}, which is not a Unix socket. A node mounts volumes and \
         configures the network for its engine, so both must be on the same machine: run hactl there, or give \
         --docker-host {default}"
    )]
    NotLocal {
        /// The setting, variable or Docker context that selects the engine.
        origin: String,
        /// The address of the engine.
        host: String,
        /// The address of the default engine.
        default: &'static str,
    },
}

/// A reason why the systemd unit cannot be installed or controlled.
#[derive(Debug, thiserror::Error)]
pub enum SystemdError {
    /// The command must be run as root.
    #[error(
        "installing the systemd unit needs root: run this with sudo, or with --foreground and a --data-dir of yours"
    )]
    NotRoot,
    /// The installed `unit` has a `command` for another data directory.
    #[error(
        "{unit} runs another data dir already ({command}): `hactl cluster leave` there removes it, or use --foreground \
         here"
    )]
    UnitInUse {
        /// The path of the unit file.
        unit: &'static str,
        /// The unit's `ExecStart` command.
        command: String,
    },
    /// The data directory's path cannot be written into a unit file.
    #[error("the path of the data dir must be plain text; choose another --data-dir")]
    InvalidPath,
    /// The value of this environment variable cannot be written into the unit's environment file.
    #[error("the environment variable {0} contains a control character; correct or unset it")]
    InvalidVariable(String),
    /// `systemctl` exited with an error.
    #[error("`systemctl {arguments}` failed: {stderr}; check `journalctl -u hactl`")]
    Systemctl {
        /// The arguments of `systemctl`.
        arguments: String,
        /// The error output of `systemctl`.
        stderr: String,
    },
}

/// Converts the error of a system call or a component into [`Error::Failed`].
pub(crate) trait ErrorContextExt<T>: Sized {
    /// Names the operation that failed. `operation` is only called on failure.
    fn with_context(self, operation: impl FnOnce() -> String) -> Result<T>;

    /// Names the operation that failed.
    fn context(self, operation: &str) -> Result<T> {
        self.with_context(|| operation.to_owned())
    }
}

impl<T, E: Into<BoxError>> ErrorContextExt<T> for Result<T, E> {
    fn with_context(self, operation: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|source| Error::Failed { operation: operation(), source: source.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_cause_is_printed_once() {
        let read: Result<(), _> = Err(std::io::Error::from_raw_os_error(2));
        let used = read.context("cannot read a: No such file or directory (os error 2)").context("cannot use a");
        assert_eq!(
            base::error::chain(&used.expect_err("it failed")),
            "cannot use a: cannot read a: No such file or directory (os error 2)"
        );
    }
}
