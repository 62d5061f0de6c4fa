package nodecmd

import (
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
				if err := s.checkPrivateFolder(folder, false); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	nodes.Wait()
}
