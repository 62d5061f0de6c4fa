package orders

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

func FuzzOrders(f *testing.F) {
	n := localtest.New(f)
	seed, err := local.WireEncoder.Marshal(usedOrderList{[]usedOrder{{fsm.RequestID{1}, 5}}})
	if err != nil {
		f.Fatal(err)
	}
	localtest.FuzzFile(f, n, usedOrdersFile, seed, func(*testing.T, []byte) error {
		_, err := (&Executor{Node: n}).loadUsed()
		return err
	})
}

// The file of used orders that a released version wrote can be read.
func TestReleasedOrdersAreRead(t *testing.T) {
	t.Parallel()
	folders, err := filepath.Glob("../../../testdata/released/*/files")
	if err != nil || len(folders) == 0 {
		t.Fatalf("no released version has any: %v", err)
	}
	for _, folder := range folders {
		acts := Executor{Node: local.New(local.Config{Files: datadir.Dir(folder)})}
		if used, err := acts.loadUsed(); err != nil || len(used) != 1 || used[0].Expires == 0 {
			t.Errorf("%s: %v, %v", folder, used, err)
		}
	}
}

func TestOrderIsRefusedWhileTheStateIsEmpty(t *testing.T) {
	t.Parallel()
	n := localtest.New(t)
	if err := (&Executor{Node: n}).checkTarget(t.Context(), &fsm.DeviceStatement{Node: n.ID()}); !local.IsStateRefusal(err) {
		t.Errorf("got %v, want a refusal", err)
	}
}
