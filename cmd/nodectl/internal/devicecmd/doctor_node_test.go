package devicecmd

import (
	"encoding/json"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// A running node holds its card open even if the card has died, so only the node can report that.
func TestDoctorQueriesTheNodeThatUsesTheDevice(t *testing.T) {
	for _, c := range []struct {
		serial, state string
		want          Verdict // empty if the node's response does not concern the device
	}{
		{"DENK1", "ready", VerdictOK}, {"DENK1", "locked", VerdictWarning}, {"DENK1", "gone", VerdictBroken},
		{"DENK2", "gone", ""}, {"", "gone", ""},
	} {
		dir, err := os.MkdirTemp("", "d") // the path of a socket must be short
		if err != nil {
			t.Fatal(err)
		}
		defer os.RemoveAll(dir)
		var l Local
		l.cfg.Device, l.cfg.Socket = "smartcard-hsm:serial=DENK1", filepath.Join(dir, "socket")
		listener, err := net.Listen("unix", l.cfg.Socket)
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close()
		go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			json.NewEncoder(w).Encode(api.DeviceDetails{Device: api.Device{Serial: c.serial, State: c.state}})
		}))
		if finding, ok := l.diagnoseThroughNode(t.Context()); finding.Verdict != c.want || ok != (c.want != "") {
			t.Errorf("%+v: got %+v, %v", c, finding, ok)
		}
	}
}
