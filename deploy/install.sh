#!/bin/sh
# Installs, replaces or removes the hactl binary. Run it with --help for the options; docs/installation.md is the guide.
#
# All work happens in functions, and the last line starts it, so that a partly downloaded script does nothing. The installed
# binary is replaced by one rename, after the new one has passed every check.

# `make release` sets this to HACTL_RELEASE_URL.
release_url=''

kubectl_releases=https://dl.k8s.io/release
# The keys that may sign a release. `hactl cluster upgrade` reads the same file.
default_signers=/etc/hactl/allowed_signers
unit_dir=/etc/systemd/system
# The name under which an uninstalled machine keeps its unit, which systemd ignores. The package uses the same name.
removed_unit=$unit_dir/hactl.service.removed

usage() {
    cat <<END
Usage: install.sh [OPTION...]

Installs hactl with its shell completions and man pages. If this machine already runs hactl, restarts it; pods keep running.

  --from URL|FOLDER   The release files [default: the folder of this script if they are there${release_url:+, or $release_url}]
  --allowed-signers FILE
                      Require a signature by one of these SSH keys [default: $default_signers, if it exists]
  --no-signature      Do not verify the signature, even if a key is known
  --prefix DIR        Install DIR/bin/hactl [default: /usr/local]
  -y, --yes           Install what is missing without asking: Docker, nftables and iptables from the distribution,
                      and kubectl from the Kubernetes project
  --no-dependencies   Do not look for them
  --force             Install even if the binary seems unable to read the data dir
  --uninstall         Stop and remove hactl; containers, data and configuration stay
END
}

say() { printf '%s\n' "$*"; }
warn() { printf 'warning: %s\n' "$*" >&2; }
fail() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}
refuse() { fail "$*. Nothing was changed."; }
have() { command -v "$1" >/dev/null 2>&1; }

parse_options() {
    from='' prefix=/usr/local dependencies=ask force=false signers='' verify=true action=install_hactl
    while [ $# -gt 0 ]; do
        case $1 in
            --from | --prefix | --allowed-signers)
                [ -n "${2:-}" ] || fail "$1 needs a value; see --help"
                case $1 in
                    --from) from=$2 ;;
                    --prefix) prefix=$2 ;;
                    *) signers=$2 ;;
                esac
                shift
                ;;
            --from=?*) from=${1#*=} ;;
            --prefix=?*) prefix=${1#*=} ;;
            --allowed-signers=?*) signers=${1#*=} ;;
            --no-signature) verify=false ;;
            -y | --yes) dependencies=install ;;
            --no-dependencies) dependencies=ignore ;;
            --force) force=true ;;
            --uninstall) action=uninstall_hactl ;;
            -h | --help) action=usage ;;
            *) fail "unknown option $1; see --help" ;;
        esac
        shift
    done
    $verify || [ -z "$signers" ] || fail "give either --allowed-signers or --no-signature"
    case $prefix in
        /*) prefix=${prefix%/} ;;
        *) fail "--prefix must be an absolute path" ;;
    esac
    program=$prefix/bin/hactl
    bash_completion=$prefix/share/bash-completion/completions/hactl
    zsh_completion=$prefix/share/zsh/site-functions/_hactl
    fish_completion=$prefix/share/fish/vendor_completions.d/hactl.fish
    man_dir=$prefix/share/man/man1
}

# Sets $from to a URL or a folder, and $file to the name of this machine's binary there.
locate_release() {
    [ "$(uname -s)" = Linux ] || refuse "hactl runs only on Linux"
    case $(uname -m) in
        x86_64 | amd64) file=hactl-linux-amd64 ;;
        aarch64 | arm64) file=hactl-linux-arm64 ;;
        *) refuse "hactl runs on amd64 and arm64, but this machine's architecture is $(uname -m)" ;;
    esac
    # In a pipe, $0 is the name of the shell.
    if [ -z "$from" ] && [ "${0%.sh}" != "$0" ] && [ -f "$(dirname "$0")/SHA256SUMS" ]; then
        from=$(dirname "$0")
    fi
    from=${from:-$release_url}
    case $from in
        '') refuse "this script does not know where the release files are; give --from URL or --from FOLDER" ;;
        https://* | http://*) have curl || have wget || refuse "downloading needs curl or wget; install one, or give --from FOLDER" ;;
        *) [ -d "$from" ] || refuse "--from $from is neither a folder nor an https:// or http:// URL" ;;
    esac
    from=${from%/}
}

# transfer SOURCE DESTINATION
transfer() {
    case $1 in
        https://*) redirects='=https' ;;
        http://*) redirects='=https,http' ;;
        *) cp -- "$1" "$2"; return ;;
    esac
    if have curl; then
        curl -fsSL --proto-redir "$redirects" --connect-timeout 20 --speed-limit 1 --speed-time 60 --retry 2 -o "$2" "$1"
    else
        wget -q -T 60 -t 1 -O "$2" "$1"
    fi
}

# Copies one release file into the work directory.
fetch() {
    transfer "$from/$1" "$work/$1" && return
    if [ "$(df -Pk "$work" | awk 'NR == 2 { print $4 }')" -lt 1024 ]; then
        refuse "the disk of $prefix/bin is full; free 200 MB and try again"
    fi
    refuse "cannot get all of $from/$1; check --from and the connection, and try again"
}

# A broken link or a closed folder may hide a key, and so counts as one.
has_default_signers() {
    [ -e "$default_signers" ] || [ -L "$default_signers" ] || { [ -d "${default_signers%/*}" ] && [ ! -x "${default_signers%/*}" ]; }
}

# Only this machine decides whether a signature is required. Nothing in a release can turn that off.
verify_signature() {
    if ! $verify; then
        warn "the release's signature is not verified, because of --no-signature"
        return
    fi
    if [ -z "$signers" ] && ! has_default_signers; then
        say "No signature is verified, because $default_signers does not exist."
        return
    fi
    signers=${signers:-$default_signers}
    [ -r "$signers" ] || refuse "cannot read the keys in $signers"
    have ssh-keygen || refuse "verifying the signature needs ssh-keygen; install the client of OpenSSH 8.1 or later"
    transfer "$from/SHA256SUMS.sig" "$work/SHA256SUMS.sig" ||
        refuse "$signers requires a signature, but $from/SHA256SUMS.sig cannot be read; for a build of your own, give --no-signature"
    ssh-keygen -Y verify -I hactl -n hactl-release -f "$signers" -s "$work/SHA256SUMS.sig" <"$work/SHA256SUMS" >/dev/null ||
        refuse "$from/SHA256SUMS was altered, or signed by no key that $signers lists for \`hactl\`"
    say "$from/SHA256SUMS is signed by a key in $signers."
}

fetch_verified_binary() {
    fetch SHA256SUMS
    verify_signature
    expected=$(awk -v name="$file" '$2 == name || $2 == "*" name { print $1; exit }' "$work/SHA256SUMS")
    [ -n "$expected" ] || refuse "$from/SHA256SUMS does not list $file; this machine needs a release for its architecture"
    say "Getting $from/$file"
    fetch "$file"
    actual=$(checksum "$work/$file")
    [ "$actual" = "$expected" ] ||
        refuse "the checksum of $from/$file is $actual, but SHA256SUMS lists $expected; the file is incomplete or was altered"
    chmod 755 "$work/$file"
    if ! build=$("$work/$file" version -o json 2>&1) || [ -z "$(say "$build" | json_field version)" ]; then
        refuse "$file does not run on this machine ($(uname -m)); is it for another architecture? It printed: ${build:-nothing}"
    fi
}

checksum() { sha256sum <"$1" | cut -d' ' -f1; }

# Prints each number or simple string with this key in the JSON text on stdin.
json_field() { tr ',{}' '[\n*]' | sed -n "s/^ *\"$1\": *\"\\{0,1\\}\\([^\"]*\\).*/\\1/p"; }

is_packaged() { have dpkg-query && dpkg-query -W -f '${Status}' hactl 2>/dev/null | grep -q ' installed$'; }

# Prints the command line of hactl.service, or nothing without that unit or without systemd.
unit_command() { systemctl show --property=ExecStart hactl.service 2>/dev/null | sed -n 's/.*argv\[\]=\([^;]*\) ;.*/\1/p'; }

is_run_by_unit() { [ "$(unit_command | cut -d' ' -f1)" = "$program" ]; }

find_data_dir() {
    data_dir=$(unit_command | sed -n 's/.* --data-dir //p')
    data_dir=${data_dir:-${HACTL_DATA_DIR:-/var/lib/hactl}}
}

# hactl does not start on a data dir of another format.
check_data_format() {
    find_data_dir
    if $force || [ ! -r "$data_dir/hactl.json" ]; then return; fi
    [ "$(json_field format <"$data_dir/hactl.json")" = "$(say "$build" | json_field dataFormat)" ] ||
        refuse "this binary cannot read the format of $data_dir; see docs/guides/upgrades.md#oldest-supported-build"
}

# A master does not start on data of a later state version than its own. If the master does not respond, the installed binary
# gives an upper bound.
check_state_version() {
    find_data_dir
    if $force || [ ! -x "$program" ] || ! grep -qs '^  "master": {' "$data_dir/hactl.json"; then return; fi
    supported=$(say "$build" | json_field stateVersion)
    # An unreachable master is listed with version 0.
    stored=$(timeout 20 "$program" cluster status --data-dir "$data_dir" -o json 2>/dev/null | json_field stateVersion |
        grep -vx 0 | sort -n | tail -n 1)
    stored=${stored:-$("$program" version -o json 2>/dev/null | json_field stateVersion)}
    if [ -z "$supported" ] || [ -z "$stored" ]; then
        warn "cannot tell whether this binary reads the data in $data_dir; if not, it refuses to start and changes nothing"
    elif [ "$supported" -lt "$stored" ]; then
        refuse "this downgrade is not possible: the binary reads state versions up to $supported, but the data in $data_dir" \
            "may have version $stored. Install a newer release, or give --force if the cluster never ran one"
    fi
}

# install_completion SHELL FILE
install_completion() { mkdir -p "$(dirname "$2")" && "$program" completion "$1" >"$2"; }

remove_help() { rm -f "$bash_completion" "$zsh_completion" "$fish_completion" "$man_dir/hactl.1" "$man_dir"/hactl-*.1; }

install_help() {
    remove_help && install_completion bash "$bash_completion" && install_completion zsh "$zsh_completion" &&
        install_completion fish "$fish_completion" && "$program" man-pages "$man_dir"
}

# Sets $missing to the distribution's packages that a node needs and lacks, and $installer to the command that installs them.
find_missing_packages() {
    missing='' installer='' docker=docker
    if have apt-get; then
        installer='apt-get install -y' docker=docker.io
    elif have dnf; then
        # On some of these distributions the package `docker` is Podman.
        installer='dnf install -y' docker=/usr/bin/dockerd
    elif have zypper; then
        installer='zypper --non-interactive install'
    elif have pacman; then
        installer='pacman -S --needed --noconfirm'
    fi
    have dockerd || [ -S /var/run/docker.sock ] || missing=$docker
    have nft || missing="${missing:+$missing }nftables"
    have iptables || missing="${missing:+$missing }iptables"
}

# Asks on the terminal, because stdin may be this script. Without a terminal the answer is no.
confirm() {
    (: </dev/tty) 2>/dev/null || return 1
    printf '%s [Y/n] ' "$1" >/dev/tty
    read -r answer </dev/tty || return 1
    case $answer in
        '' | [Yy] | [Yy]es) return 0 ;;
        *) return 1 ;;
    esac
}

offer_packages() {
    [ "$dependencies" != ignore ] || return 0
    find_missing_packages
    [ -n "$missing" ] || return 0
    say "To run pods, this machine also needs: $missing"
    if [ -z "$installer" ]; then
        [ "$dependencies" = ask ] || fail "hactl is installed, but the package manager is unknown; install these yourself: $missing"
        say "Install them with the distribution's package manager."
    elif [ "$dependencies" = ask ] && [ "$(id -u)" != 0 ]; then
        say "Install them as root with \`$installer $missing\`. A workstation does not need them."
    elif [ "$dependencies" = install ] || confirm "Run \`$installer $missing\` now?"; then
        export DEBIAN_FRONTEND=noninteractive
        if have apt-get; then apt-get update || warn "cannot update the package lists"; fi
        # shellcheck disable=SC2086
        $installer $missing || fail "hactl is installed, but \`$installer $missing\` failed; install these yourself"
        if [ "${missing#"$docker"}" != "$missing" ]; then
            systemctl enable --now docker || warn "Docker is installed but not started; start it before you go on"
        fi
    else
        say "Install them with \`$installer $missing\`, or run this script again with --yes."
    fi
}

# Installs the latest kubectl of the Kubernetes version that hactl implements. Fails without changing anything.
install_kubectl() {
    minor=$(say "$build" | json_field kubernetes)
    transfer "$kubectl_releases/stable-${minor#v}.txt" "$work/kubectl.version" || return 1
    kubectl_url=$kubectl_releases/$(cat "$work/kubectl.version")/bin/linux/${file##*-}/kubectl
    say "Getting $kubectl_url"
    transfer "$kubectl_url.sha256" "$work/kubectl.sha256" || return 1
    transfer "$kubectl_url" "$work/kubectl" || return 1
    if [ "$(checksum "$work/kubectl")" != "$(cat "$work/kubectl.sha256")" ]; then
        warn "$kubectl_url does not match its checksum"
        return 1
    fi
    chmod 755 "$work/kubectl" && sync "$work/kubectl" && mv "$work/kubectl" "$prefix/bin/kubectl"
}

# hactl works without kubectl, so a machine without Internet access gets only a warning.
offer_kubectl() {
    if [ "$dependencies" = ignore ] || have kubectl || [ -e "$prefix/bin/kubectl" ]; then return; fi
    say "The guides use kubectl, which this machine lacks."
    if [ "$dependencies" = ask ] && ! confirm "Download it from $kubectl_releases to $prefix/bin now?"; then
        say "To install it, see https://kubernetes.io/docs/tasks/tools/, or run this script again with --yes."
    elif install_kubectl; then
        say "Installed $prefix/bin/kubectl. On a master, it works after \`export KUBECONFIG=\$(hactl cluster kubeconfig)\`."
    else
        warn "hactl is installed, but kubectl is not; see https://kubernetes.io/docs/tasks/tools/"
    fi
}

# Prints the path of the unit that an uninstallation has put aside, if the machine still belongs to its cluster.
find_removed_unit() {
    if [ "$prefix" != /usr/local ] || [ ! -f "$removed_unit" ] || [ -e "$unit_dir/hactl.service" ]; then return; fi
    if [ -f "$(sed -n 's/^ExecStart=.* --data-dir "\(.*\)"$/\1/p' "$removed_unit")/hactl.json" ]; then say "$removed_unit"; fi
}

# start_unit IS_CHANGED
start_unit() {
    if [ -n "$(find_removed_unit)" ]; then
        sed -i "s|^ExecStart=[^ ]*|ExecStart=$program|" "$removed_unit"
        mv "$removed_unit" "$unit_dir/hactl.service"
        systemctl daemon-reload
        systemctl --quiet enable --now hactl.service || fail "hactl is installed but does not start; see \`journalctl -u hactl\`"
        say "Started hactl: this machine still belongs to a cluster. Check it on a master with \`hactl cluster status\`."
    elif [ -z "$(unit_command)" ]; then
        say "Next, create a cluster on the first machine; that prints the commands for the others:"
        say "  hactl cluster init --node"
    elif ! is_run_by_unit; then
        warn "hactl.service runs $(unit_command | cut -d' ' -f1), which was not replaced"
    elif ! systemctl --quiet is-active hactl.service; then
        say "hactl.service is not running. Start it with \`systemctl start hactl\`."
    elif $1; then
        systemctl restart hactl.service || fail "hactl is installed but does not restart; see \`journalctl -u hactl\`"
        say "Restarted hactl. Before the next machine, wait until \`hactl cluster status\` on a master lists no new problem."
    fi
}

install_hactl() {
    locate_release
    have sha256sum || refuse "verifying the binary needs sha256sum; install coreutils"
    ! is_packaged || refuse "hactl is installed as a package, which $program would hide. Install the new .deb instead, or" \
        "first run \`apt-get remove hactl\`"
    if is_run_by_unit && systemctl --quiet is-active hactl-upgrade.service; then
        refuse "\`hactl cluster upgrade\` is upgrading this machine; try again when it has ended. If the masters cannot" \
            "end it, first run \`systemctl stop hactl-upgrade\`"
    fi
    # Beside the target, because a rename works only within one file system, and /tmp may forbid running programs.
    if ! mkdir -p "$prefix/bin" || ! work=$(mktemp -d "$prefix/bin/.hactl-install.XXXXXX"); then
        refuse "cannot write to $prefix/bin; run this as root, free disk space, or give another --prefix"
    fi
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
    fetch_verified_binary
    is_changed=true
    if [ -x "$program" ] && [ "$(checksum "$program")" = "$expected" ]; then
        is_changed=false
        say "$program is up to date."
    else
        [ ! -d "$program" ] || refuse "$program is a directory"
        check_data_format
        check_state_version
        sync "$work/$file" || refuse "cannot write to the disk of $prefix/bin"
        mv -f "$work/$file" "$program" || refuse "cannot replace $program"
        sync "$prefix/bin" || warn "the new binary may not survive a power failure"
        say "Installed hactl $(say "$build" | json_field version) as $program."
    fi
    install_help || warn "the shell completions or man pages in $prefix/share are incomplete"
    case :$caller_path: in
        *:"$prefix/bin":*) ;;
        *) warn "$prefix/bin is not in the PATH" ;;
    esac
    # A machine of a cluster has what its roles need, and its upgrade asks no questions.
    if [ -z "$(unit_command)$(find_removed_unit)" ]; then
        offer_packages
        offer_kubectl
    elif [ "$dependencies" = install ]; then
        offer_kubectl
    fi
    start_unit $is_changed
}

uninstall_hactl() {
    if [ "$program" = /usr/bin/hactl ] || [ ! -e "$program" ]; then
        ! is_packaged || refuse "hactl is installed as a package; remove it with \`apt-get remove hactl\`"
    fi
    [ -e "$program" ] || refuse "$program does not exist; give the --prefix with which it was installed"
    [ -w "$prefix/bin" ] || refuse "cannot write to $prefix/bin; run this as root"
    was_member=false
    if is_run_by_unit; then
        was_member=true
        # The watchdog of an unfinished upgrade would start hactl again.
        if [ -e "$unit_dir/hactl-upgrade.service" ]; then
            systemctl --quiet disable --now hactl-upgrade.service
            rm "$unit_dir/hactl-upgrade.service"
        fi
        systemctl --quiet disable --now hactl.service || fail "cannot stop hactl.service; hactl is still installed"
        mv "$unit_dir/hactl.service" "$removed_unit"
        systemctl daemon-reload
        # Fails if systemd has no failure to forget.
        systemctl reset-failed hactl.service hactl-upgrade.service 2>/dev/null || true
    fi
    remove_help
    rm -rf "$prefix/bin/.hactl-upgrade"
    rm "$program"
    say "Removed $program."
    if $was_member; then
        say "This machine still belongs to its cluster: its containers, data and configuration are untouched."
        say "Installing hactl again brings it back. To take it out for good, install hactl and run \`hactl cluster leave\`."
    fi
}

main() {
    set -eu
    umask 022
    caller_path=$PATH
    PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
    parse_options "$@"
    "$action" </dev/null
}

{ main "$@"; }
