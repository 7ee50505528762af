# The keystrokes of the README's recording. `record` prepares the cluster, and provides `visit` and `cut-leaders-power`.
Output docs/failover.gif

Set FontFamily "DejaVu Sans Mono"
Set FontSize 16
Set Width 1120
Set Height 390
Set Padding 14
Set Framerate 5
# A viewer that shows only the first frame gets the whole story.
Set LoopOffset 95%
Set CursorBlink false
Set TypingSpeed 40ms

Hide
Type `tmux -u set -g status off \; set -g default-command 'PS1="$ " bash --norc' \; `
Type `set -g pane-border-status top \; set -g pane-border-format ' #T ' \; `
Type `new \; select-pane -T 'A cluster of three machines' \; `
Type `split-window -h -l 44 'visit http://192.0.2.200/' \; select-pane -T '20 requests a second, no retries' \; `
Type `select-pane -L`
Enter
Wait+Screen /2 s/
Show

Type "kubectl get pods"
Enter
Sleep 1s
Type "cut-leaders-power  # it has a pod and the site's address"
Enter
Sleep 12s
Type "kubectl get pods"
Enter
Sleep 1500ms

Hide
Type "tmux kill-server"
Enter
Wait
