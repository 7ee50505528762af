# Pod traffic between two nodes arrives completely and with its source address, and only encrypted packets carry it.
# That also holds after a change to VXLAN and back, which restarts no pod.
# Both nodes need the VM's kernel, so the second is a network namespace of the VM with a Docker daemon of its own.
# shellcheck shell=bash disable=SC2154  # run.sh sets variables.
SECOND=203.0.113.2
BYTES=1048576

init m1 --pod-network wireguard
join_vm

# Its link is routed through the VM, and its packets to the first node cross the interface `second`.
ip route replace "$SECOND" via "$VM"
m1 ip route replace "$SECOND" via "$VM"
quietly vm "ip netns add second
    ip link add second up type veth peer name eth0 netns second
    ip address add 203.0.113.1/24 dev second
    iptables -I DOCKER-USER -i second -j ACCEPT
    iptables -I DOCKER-USER -o second -j ACCEPT
    printf '%s\n' 'link set lo up' 'link set eth0 up' 'address add $SECOND/24 dev eth0' 'route add default via 203.0.113.1' | ip -n second -b -

    export DOCKER_HOST=unix:///run/second.sock
    start() { systemd-run --slice second -p NetworkNamespacePath=/run/netns/second -p PrivateMounts=no \"\$@\"; }
    start -u second-docker -p Type=notify dockerd -H \$DOCKER_HOST --data-root /var/lib/second-docker --exec-root /run/second \
        --pidfile /run/second.pid --containerd /run/containerd/containerd.sock --containerd-namespace second \
        --containerd-plugins-namespace second-plugins --bridge none --iptables=false
    tar -C /run/image -c . | docker import - $IMAGE
    start -u second-hactl $(<"$lab/join") --foreground --node-name second --docker-host \$DOCKER_HOST \
        --data-dir /var/lib/second --root-dir /var/lib/second-kubelet"
await "the node second is Ready" is_ready node/second
# PREFIX: a command that enters the node's network.
has_peer() { vm "$1 wg show all allowed-ips" | grep /; }
await "vm has configured its peer" has_peer ''
await "second has configured its peer" has_peer 'ip netns exec second'

pod server second "head -c $BYTES /dev/zero >/file; exec httpd -f -vv -p 0.0.0.0:8080"
pod client vm 'sleep 86400'
for name in server client; do await "$name is Ready" is_ready pod/$name; done
server=$(field pod/server .status.podIP)
client=$(field pod/client .status.podIP)

vm nft -f - <<END
table netdev lab {
    counter encrypted {}
    counter clear {}
    chain count {
        udp dport 51871 counter name encrypted
        udp dport 8472 counter name clear
        ip saddr { $server, $client } counter name clear
    }
    chain in { type filter hook ingress device "second" priority 0; jump count; }
    chain out { type filter hook egress device "second" priority 0; jump count; }
}
END
counted() { vm nft list counter netdev lab "$1" | sed -n 's/.* bytes //p'; }

download="nsenter --net --target \$(pgrep -nfx '(sh -c )?sleep 86400') curl -sS $server:8080/file"
# COUNTER: the one that must see the whole file.
transfer() {
    quietly vm nft reset counters table netdev lab
    expect "bytes that the client has received" "$(vm "$download | wc -c")" $BYTES
    local bytes
    bytes=$(counted "$1")
    [ "$bytes" -gt $BYTES ] || fail "the link has carried only $bytes $1 bytes"
    say "$1 bytes on the link: $bytes"
    [ "$1" = clear ] || expect "clear bytes of the pods on the link" "$(counted clear)" 0
}
transfer encrypted
await "the server has seen the client's address" has_logged server "^$client:"

# MODE: also the type of its interface.
change_to() {
    for name in vm second; do await "the node $name is Ready" is_ready node/$name; done
    quietly m1 hactl settings set "pod-network=$1"
    await "both nodes use $1" vm "ip -o link show type $1 | grep UP; ip -n second -o link show type $1 | grep UP"
    await "the client reaches the server" vm "$download --head --max-time 20"
}
change_to vxlan
transfer clear
change_to wireguard
transfer encrypted
for name in server client; do expect "restarts of $name" "$(restarts $name)" 0; done

delete_pods
vm systemctl stop second.slice
quietly k delete node second
