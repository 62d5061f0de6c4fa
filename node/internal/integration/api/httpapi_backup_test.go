package api_test

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A backup has everything that was acknowledged before the request, whichever member
// makes it. Without a majority there is no backup.
func TestABackupIsOfTheNewestState(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		operator := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		clustertest.MakeKeys(t, c.Leader(), "k", 3)
		m := c.Follower()
		taken := operator.Get(m, "/v1/cluster/backup")
		if taken.Status != 200 || taken.Header.Get("Content-Type") != api.TypeBackup || taken.Header.Get(api.HeaderStateAge) != "0" {
			t.Fatalf("%d %v: %.200s", taken.Status, taken.Header, taken.Body)
		}
		b, err := fsm.ReadBackup(bytes.NewReader(taken.Body))
		if err != nil {
			t.Fatal(err)
		}
		view := b.Machine.State()
		if b.Node != m.ID() || b.Cluster != m.Cluster() || b.Time != time.Now().UnixMilli() || view.Count(fsm.TableKeys) != 3 {
			t.Errorf("%+v, %d keys", b.BackupStatement, view.Count(fsm.TableKeys))
		}
		set, _ := m.View().Cluster()
		if !b.HasSet(set.Operators) {
			t.Error("it lacks the operators")
		}
		clustertest.WantCode(t, operator.Get(m, "/v1/cluster/backup?x=1"), api.CodeBadRequest)
		clustertest.WantCode(t, operator.Get(m, "/v1/cluster/backup?x=%"), api.CodeBadRequest)
		for _, o := range c.Members {
			if o != m {
				o.Crash()
			}
		}
		virtualtime.Sleep(10 * time.Second)
		clustertest.WantCode(t, operator.Get(m, "/v1/cluster/backup"), api.CodeNoQuorum)
	})
}

func TestABackupCountsWhenItIsConfirmed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, version := range []uint64{fsm.MinLiveVersion, fsm.CommandVersion} {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true, Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }})
			remote := clustertest.Dial(c, c.Operators[0], c.Members[0])
			defer remote.Close()
			newest := func() *api.Backup {
				virtualtime.Sleep(time.Minute)
				s, _ := clustertest.StatusOn(c, c.Members[1], api.TopicBackup)
				return s.Backup
			}
			var file []byte
			_, err := remote.Do(client.WithBackupConfirmation(t.Context()), api.ClusterBackup, nil, &file)
			clustertest.Must(t, err)
			b, err := fsm.ReadBackup(bytes.NewReader(file))
			clustertest.Must(t, err)
			at := time.UnixMilli(b.Time)
			_, err = remote.Do(t.Context(), api.ClusterBackupConfirm, api.BackupConfirmRequest{Index: b.Index, At: at.Add(time.Second)}, nil)
			if got := newest(); got != nil || !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
				t.Fatalf("version %d, after the confirmation of another backup: %+v, %v", version, got, err)
			}
			clustertest.Call(c, c.Members[0], api.ClusterBackupConfirm, api.BackupConfirmRequest{Index: b.Index, At: at}, nil)
			if got := newest(); got == nil || !got.At.Equal(at) || got.Unconfirmed {
				t.Fatalf("version %d, after its confirmation: %+v", version, got)
			}
			clustertest.Call(c, c.Members[0], api.ClusterBackup, nil, &file)
			if got := newest(); !got.At.After(at) || !got.Unconfirmed {
				t.Errorf("version %d, for a caller that does not confirm: %+v", version, got)
			}
			if s, warning := clustertest.StatusOn(c, c.Members[1], api.TopicBackup); (warning != "") != s.Backup.Unconfirmed {
				t.Errorf("version %d, for a caller that does not confirm, the warning is %q", version, warning)
			}
		})
	}
}
