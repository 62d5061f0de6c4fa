package daemon

import (
	"fmt"
	"log/slog"
	"net"
	"strings"
)

// NotifyOrWarn is like [Notify], but logs a failure instead of returning it.
func NotifyOrWarn(getenv func(string) string, log *slog.Logger, state string) {
	if err := Notify(getenv, state); err != nil {
		log.Warn("failed to report the service's state to systemd, which may time out the start; "+
			"check that the service can write to NOTIFY_SOCKET", "error", err)
	}
}

// Notify sends a state such as "READY=1", "STOPPING=1" or "STATUS=..." to systemd, as described in sd_notify(3).
// It does nothing if NOTIFY_SOCKET is not set.
func Notify(getenv func(string) string, state string) error {
	path := getenv("NOTIFY_SOCKET")
	if path == "" {
		return nil
	}
	if name, abstract := strings.CutPrefix(path, "@"); abstract {
		path = "\x00" + name
	}
	conn, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: path, Net: "unixgram"})
	if err != nil {
		return fmt.Errorf("notify systemd: %w", err)
	}
	defer conn.Close()
	_, err = conn.Write([]byte(state))
	return err
}
