package share

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// A check of the files that fails is repeated after retryDelay, and not only on the next day.
func TestAFailedCheckIsRetried(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := shareNode(t)
		disk := &unlistable{Files: diskOf(n).Files}
		diskOf(n).Files = disk
		store, err := openShares(n)
		if err != nil {
			t.Fatal(err)
		}
		sharing, share := shareOf(t, n, 1, 1)
		if err := store.Save(sharing, share); err != nil {
			t.Fatal(err)
		}
		name := NameOf(&sharing.Plan)
		n.Files().Write(name.Path(), []byte("damaged"))

		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go store.maintain(ctx, nil)
		disk.fails.Store(true)
		store.RequestCheck()
		synctest.Wait()
		disk.fails.Store(false)

		time.Sleep(retryDelay + time.Second)
		if store.Held()[name].Err == nil {
			t.Error("the damaged share was not found")
		}
	})
}

// unlistable fails every List while fails is set.
type unlistable struct {
	datadir.Files
	fails atomic.Bool
}

func (d *unlistable) List(dir string) ([]string, error) {
	if d.fails.Load() {
		return nil, errors.New("input/output error")
	}
	return d.Files.List(dir)
}
