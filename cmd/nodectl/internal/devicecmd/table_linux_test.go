package devicecmd

import (
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestTablesOnATerminalAndInAPipe(t *testing.T) {
	rows := []api.Device{{
		Name: "node-1", Kind: "smartcard-hsm", Serial: "DENK0100000", State: "ready", KCV: "0123456789ABCDEF",
		Restored: &api.Restored{Failed: 7},
	}}
	piped := "NODE KIND SERIAL STATE KCV KEYS FAILED SLOTS DKEK USES/S WAITING RUNNING PARALLEL CAPACITY WEAKNESS" +
		" node-1 smartcard-hsm DENK0100000 ready 0123456789ABCDEF 0 of 0 7 0 reconstructed by the host - - - - - -"
	show := func(w io.Writer) { PrintDevices(w, rows) }
	proctest.CheckTable(t, show, piped, []string{"FAILED"}, []string{"WEAKNESS"})
}
