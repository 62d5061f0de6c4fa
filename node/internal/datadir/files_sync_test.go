package datadir

import (
	"testing"
)

func TestRetriedWriteSyncsParent(t *testing.T) {
	t.Chdir(t.TempDir())
	// With an empty path, files can be created, but the data directory cannot be opened for a sync.
	for attempt := range 2 {
		if err := Dir("").Write("shares/1", nil); err == nil {
			t.Errorf("attempt %d succeeded without syncing the data directory", attempt)
		}
	}
}
