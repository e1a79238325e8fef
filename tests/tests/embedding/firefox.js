/* global user_pref */
// The preferences of the tests' profile. Firefox resolves no name but these and `*.localhost`, so it reaches no other machine.
user_pref("network.dns.disabled", true);
user_pref("network.dns.localDomains", "evil.example");
user_pref("network.proxy.type", 0);
user_pref("network.trr.mode", 5);
user_pref("network.captive-portal-service.enabled", false);
user_pref("network.connectivity-service.enabled", false);
// Total Cookie Protection, which is the default.
user_pref("network.cookie.cookieBehavior", 5);
// Firefox would delay a WebSocket after a failed one by up to a minute.
user_pref("network.websocket.delay-failed-reconnects", false);
user_pref("dom.ipc.processPrelaunch.enabled", false);
// Its viewer would show JSON at an origin of its own.
user_pref("devtools.jsonview.enabled", false);
