package nodecmd

import (
	"os"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
)

func TestNodesCheckOneFolderAtTheSameTime(t *testing.T) {
	folder := t.TempDir()
	var nodes sync.WaitGroup
	for _, name := range []string{"a", "b", "c"} {
		nodes.Go(func() {
			s := &setup{cfg: settings.Config{Name: name}}
			for range 20 {
				if err := s.checkPrivateDir(folder, false); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	nodes.Wait()
	if left, err := os.ReadDir(folder); err != nil || len(left) > 0 {
		t.Errorf("the checks have left %v: %v", left, err)
	}
}
