package keys_test

import (
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// scheduled is a cluster with the key k, which is rotated every day, and with clocks that can jump.
type scheduled struct {
	*nodetest.Cluster
	ahead atomic.Int64
}

func startScheduled(t *testing.T) *scheduled {
	s := new(scheduled)
	s.Cluster = nodetest.StartWith(t, 3, nodetest.Options{Now: func(int) time.Time { return time.Now().Add(time.Duration(s.ahead.Load())) }})
	_, err := s.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.AES256, RotateEvery: 24 * time.Hour})
	clustertest.Must(t, err)
	return s
}

// after moves the clocks ahead, lets the nodes look twice, and returns the newest version.
func (s *scheduled) after(d time.Duration) uint32 {
	s.ahead.Add(int64(d))
	time.Sleep(35 * time.Second)
	key, err := s.Leader().Client().KeyShow(s.T.Context(), api.KeyQuery{Key: "k"})
	clustertest.Must(s.T, err)
	return key.Newest
}

func TestAScheduleRotatesOnceForTheCluster(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startScheduled(t)
		if early, due, late := s.after(23*time.Hour), s.after(time.Hour), s.after(240*time.Hour); early != 1 || due != 2 || late != 3 {
			t.Errorf("version %d before its time, %d at its time, %d after ten periods", early, due, late)
		}
		s.Leader().Crash()
		s.after(0) // the others notice
		if n := s.after(24 * time.Hour); n != 4 {
			t.Errorf("version %d after an election", n)
		}
	})
}

// Each member has a turn, and until one succeeds the status says that the rotation is late.
func TestAScheduleGoesOnToTheNextDevice(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startScheduled(t)
		for _, m := range s.Members {
			m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpGenerate, Err: hsm.ErrUnsupported, Times: -1})
		}
		s.after(25 * time.Hour)
		if status, said := clustertest.StatusOn(s.Cluster, s.Leader(), api.TopicRotation); status.Keys.Overdue != 1 || !strings.Contains(said, "overdue: k.") {
			t.Errorf("%+v: %q", status.Keys, said)
		}
		s.Members[1].Device.Heal()
		for turn := 1; s.after(5*time.Minute) != 2; turn++ {
			if turn == 12 { // a node that has failed waits for five minutes that have really passed
				t.Fatal("the one device that can has not rotated the key")
			}
		}
	})
}
