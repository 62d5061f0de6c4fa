package node_test

import (
	"errors"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

func TestResealThatCannotBeginChangesNothing(t *testing.T) {
	t.Parallel()
	for _, failing := range []string{"seal-copy", "reseal"} {
		t.Run(failing, func(t *testing.T) {
			l := newLate(t)
			l.config.Socket, l.config.Seal = "", secret.StaticSource(l.seal)
			n := l.open(t)
			clustertest.Must(t, n.CheckSeal(l.seal))
			failed := false
			clustertest.OnChange(&l.memory, func(name string) error {
				if name != failing || failed {
					return nil
				}
				failed = true
				return syscall.EIO
			})
			if err := n.Reseal(t.Context(), l.seal, secret.Random(secret.KeySize)); !errors.Is(err, syscall.EIO) {
				t.Fatalf("got %v, want EIO", err)
			}
			if _, err := clustertest.FilesOf(&l.memory).Read("seal-copy"); err != nil {
				t.Errorf("the record of the verified copy is lost: %v", err)
			}
			clustertest.Must(t, n.Close(t.Context()))
			if err := l.open(t).Sealed(); err != nil {
				t.Errorf("restart with the present secret: %v", err)
			}
		})
	}
}
