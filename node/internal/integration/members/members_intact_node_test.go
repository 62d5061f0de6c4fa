package members_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

// Two nodes acknowledge a key. One of them returns to an earlier disk image, and forms a majority with the third.
func TestAnIntactNodeKeepsAKeyThatTheMajorityHasLost(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		intact := f.Leader()
		others := clustertest.Others(f.Cluster, intact)
		reverted, absent := others[0], others[1]
		absent.Crash()
		image := copyMemory(t, reverted.Config.Memory)
		f.Create(intact, "payroll", hsm.ECDSAP256)
		f.CrashAll()
		reverted.Config.Memory = image
		reverted.Start()
		absent.Start()
		f.Eventually("the majority creates a key", func() bool {
			_, err := absent.CreateKey(t.Context(), node.KeySpec{Name: "later", Type: hsm.ECDSAP256})
			return err == nil
		})

		for range 2 { // a restart changes nothing
			intact.Start()
			virtualtime.Sleep(20 * time.Second)
			if err := intact.Err(); err == nil || !strings.Contains(err.Error(), "#if-a-node-has-diverged") {
				t.Fatalf("the node does not stop and name the repair: %v", err)
			}
			if _, ok := intact.View().Key("payroll"); !ok {
				t.Fatal("the node has discarded the key")
			}
			intact.Close()
		}

		backup := clustertest.ReadFile(intact.Config.Memory, "diverged.backup")
		call := keybackuptest.Through(clustertest.Dial(f.Cluster, f.Operators[0], absent))
		_, err := keybackuptest.Import(t.Context(), call, backup, keybackup.Options{})
		clustertest.Must(t, err)
		f.CheckSign(absent, "payroll")
	})
}
