//! Parses the hosts file of the `ssh` target: one machine per line, `NAME [USER@]HOST master|node`. `#` starts a
//! comment.

use anyhow::{Result, bail};

/// One machine in the hosts file of the `ssh` target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SshHost {
    /// Name of the machine, as shown by `hactl cluster status`.
    pub name: String,
    /// The destination passed to `ssh`, as `[USER@]HOST`.
    pub login: String,
    /// The address at which the other machines reach this one.
    pub address: String,
    pub master: bool,
}

/// Parses a hosts file.
///
/// # Errors
/// Fails for an invalid line, with its number, or if the file names no master.
pub fn parse(text: &str) -> Result<Vec<SshHost>> {
    let mut hosts: Vec<SshHost> = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (name, login, role) = match fields.as_slice() {
            [] => continue,
            [name, login, role] => (*name, *login, *role),
            _ => bail!("line {}: write NAME [USER@]HOST master|node", number + 1),
        };
        if role != "master" && role != "node" {
            bail!("line {}: `{role}` is neither master nor node", number + 1);
        }
        // ssh would interpret it as an option.
        if login.starts_with('-') {
            bail!("line {}: `{login}` is no host", number + 1);
        }
        if hosts.iter().any(|host| host.name == name) {
            bail!("line {}: {name} is there twice", number + 1);
        }
        let address = login.rsplit('@').next().unwrap_or_default().to_owned();
        hosts.push(SshHost { name: name.to_owned(), login: login.to_owned(), address, master: role == "master" });
    }
    if !hosts.iter().any(|host| host.master) {
        bail!("no line names a master");
    }
    Ok(hosts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_files_are_parsed_and_validated() {
        let hosts = parse("# ours\nm1 root@10.0.0.1 master\n\nn1 10.0.0.2 node # soon\n").expect("hosts");
        assert_eq!(
            (hosts[0].login.as_str(), hosts[0].address.as_str(), hosts[0].master),
            ("root@10.0.0.1", "10.0.0.1", true)
        );
        assert_eq!((hosts[1].name.as_str(), hosts[1].master), ("n1", false));
        for (bad, reason) in [
            ("m1 10.0.0.1", "line 1"),
            ("m1 10.0.0.1 boss", "neither"),
            ("m1 -oProxyCommand=x master", "no host"),
            ("m1 a master\nm1 b master", "twice"),
            ("n1 a node", "no line names a master"),
        ] {
            let error = parse(bad).expect_err(bad).to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
