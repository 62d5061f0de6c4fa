package daemon

import (
	"log/slog"

	systemd "github.com/coreos/go-systemd/v22/daemon"
)

// NotifyOrWarn sends a state such as "READY=1", "STOPPING=1" or "STATUS=..." to systemd, as described in
// sd_notify(3), and logs a failure. It does nothing if NOTIFY_SOCKET is not set.
func NotifyOrWarn(log *slog.Logger, state string) {
	if _, err := systemd.SdNotify(false /* unsetEnvironment */, state); err != nil {
		log.Warn("failed to report the service's state to systemd, which may time out the start; "+
			"check that the service can write to NOTIFY_SOCKET", "error", err)
	}
}
