// Runs all scenarios in turn, in one browser. Those that kill a machine come last.

import "./scenarios/loopback-proxy.js";
import "./scenarios/lost-requests.js";
import "./scenarios/single-sign-on.js";
import "./scenarios/namespace-viewer.js";
import "./scenarios/hostile-text.js";
import "./scenarios/broken-applications.js";
import "./scenarios/keyboard.js";
import "./scenarios/failover.js";
import "./scenarios/what-if.js";
