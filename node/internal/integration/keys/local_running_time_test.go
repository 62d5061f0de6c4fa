package keys_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func (b *boards) wantNoClockWarning() {
	b.t.Helper()
	if _, got := clustertest.StatusOn(b.Cluster, b.Leader(), api.TopicClock); got != "" {
		b.t.Errorf("the status warns: %s", got)
	}
	if off := time.Until(time.UnixMilli(b.Leader().View().Time())); off > time.Second {
		b.t.Errorf("the log time is %v ahead", off)
	}
}

func (b *boards) resetTime(now time.Time) error {
	_, err := clustertest.Dial(b.Cluster, b.Operators[0], b.Leader()).
		ClusterResetTime(b.t.Context(), api.ResetTimeRequest{Now: now})
	return err
}

func TestABootWithAClockThatIsAheadDestroysNothing(t *testing.T) {
	withBoardsOf(t, 1, func(t *testing.T, b *boards) {
		app, due := b.addClient("app", month), b.deleteOrders()
		virtualtime.Sleep(time.Minute)
		b.boot(tenYears, b.Members...)
		b.wantDestroyedAt(due, clockPoll+5*time.Second)
		b.setClocks(0, b.Members...)
		virtualtime.Sleep(15 * time.Second)
		b.wantSigns(app, true)
		b.wantNoClockWarning()
	})
}

func TestOnlyRunningTimeCountsForADeletion(t *testing.T) {
	const downtime = 2 * deletionWait
	for _, hasSnapshot := range []bool{false, true} {
		t.Run(fmt.Sprint("snapshot=", hasSnapshot), func(t *testing.T) {
			withBoardsOf(t, 1, func(t *testing.T, b *boards) {
				m := b.Members[0]
				due := b.deleteOrders().Add(downtime)
				virtualtime.Sleep(deletionWait / 2)
				if hasSnapshot {
					clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
				}
				m.Close()
				virtualtime.Sleep(downtime)
				m.Start()
				virtualtime.Sleep(5 * time.Second)

				key, err := m.Client().KeyShow(t.Context(), api.KeyQuery{Key: "orders"})
				clustertest.Must(t, err)
				v := key.Versions[0]
				left := time.Duration(v.DeleteInSeconds) * time.Second
				if (left-time.Until(due)).Abs() > 2*time.Second || v.DeleteAt.Sub(due).Abs() > 2*time.Second {
					t.Errorf("the key is shown as due in %v, at %v, want at %v", left, v.DeleteAt, due)
				}
				b.wantDestroyedAt(due, time.Second)
			})
		})
	}
}

func TestClocksThatWereAheadLeaveNoTrace(t *testing.T) {
	for _, size := range []int{1, 3} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			withBoardsOf(t, size, func(t *testing.T, b *boards) {
				app := b.addClient("app", month)
				b.setClocks(tenYears, b.Members...)
				virtualtime.Sleep(15 * time.Second)
				b.wantSigns(app, false)
				guest, due := b.addClient("guest", 2*time.Minute), b.deleteOrders()

				b.setClocks(0, b.Members...)
				virtualtime.Sleep(15 * time.Second)
				b.wantNoClockWarning()
				b.wantSigns(app, true)
				b.wantSigns(guest, true)
				b.wantDestroyedAt(due, 0)
				b.wantSigns(guest, false)

				b.Create(b.Leader(), "leaked", hsm.AES256)
				clustertest.Must(t, clustertest.DeleteAfter(t.Context(), b.Leader().Node, "leaked", time.Millisecond))
				virtualtime.Sleep(2 * time.Second)
				if _, err := b.Leader().Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "leaked"}); err == nil {
					t.Error("a later deletion is delayed")
				}
			})
		})
	}
}

func TestSettingTheClockBackRevivesNoClient(t *testing.T) {
	for name, row := range map[string]struct{ forward, back func(*boards) }{
		"after a month without power": {
			func(b *boards) { b.boot(month, b.Members...) },
			func(b *boards) { b.setClocks(0, b.Members...) },
		},
		"a stale boot after a correction": {
			func(b *boards) { b.setClocks(month, b.Members...) },
			func(b *boards) { b.boot(0, b.Members...) },
		},
		"hours after a correction": {
			func(b *boards) { b.setClocks(month, b.Members...); virtualtime.Sleep(2*time.Hour + time.Minute) },
			func(b *boards) { b.setClocks(0, b.Members...) },
		},
		"to before the cluster's creation": {
			func(b *boards) { b.setClocks(month, b.Members...) },
			func(b *boards) { b.setClocks(-time.Hour, b.Members...) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			withBoardsOf(t, 1, func(t *testing.T, b *boards) {
				app, guest := b.addClient("app", 2*month), b.addClient("guest", 24*time.Hour)
				virtualtime.Sleep(15 * time.Second)
				row.forward(b)
				virtualtime.Sleep(2 * time.Second)
				b.wantSigns(guest, false)
				row.back(b)
				virtualtime.Sleep(15 * time.Second)
				b.wantSigns(guest, false)
				b.wantSigns(app, true)
				b.wantWarning("nodectl cluster reset-time")
			})
		})
	}
}

func TestAnOperatorResetsATimeThatWasTrusted(t *testing.T) {
	withBoardsOf(t, 1, func(t *testing.T, b *boards) {
		app := b.addClient("app", month)
		b.setClocks(tenYears, b.Members...)
		virtualtime.Sleep(2*time.Hour + time.Minute)

		b.boot(backTo1970(), b.Members...)
		if apiErr, ok := errors.AsType[*api.Error](b.resetTime(time.Now())); !ok || apiErr.Code != api.CodeWrongState {
			t.Errorf("the time was reset to a stale clock: %v", apiErr)
		}

		b.boot(0, b.Members...)
		b.wantSigns(app, false)
		b.wantWarning("nodectl cluster reset-time")
		clustertest.Must(t, b.resetTime(time.Now()))
		b.wantSigns(app, true)
		b.wantNoClockWarning()
		b.boot(0, b.Members...)
		b.wantSigns(app, true)
	})
}

func TestAMemberCannotDestroyAKeyByTheClocksAlone(t *testing.T) {
	withBoards(t, func(t *testing.T, b *boards) {
		b.deleteOrders()
		b.setClocks(month, b.Members...)
		virtualtime.Sleep(15 * time.Second)
		key, _ := b.Leader().View().Key("orders")
		destroy := &fsm.Destroy{Items: []fsm.VersionRef{{Key: key.ID, N: 1}}}
		if _, err := clustertest.LocalOf(b.Follower().Node).ProposeAsSelf(t.Context(), destroy); err == nil {
			t.Error("the key was destroyed")
		}
	})
}

// Release 0.8.0 recorded the expiry of a client from one wrong reading, and the log time followed.
func TestAWrongTimeFromThePreviousReleaseIsCorrected(t *testing.T) {
	withBoardsAt(t, 1, fsm.MinLiveVersion, func(t *testing.T, b *boards) {
		m, app := b.Members[0], b.addClient("app", month)
		b.setClocks(month+time.Minute, m)
		b.Create(m, "other", hsm.AES256)
		m.Close()
		record, _ := local.WireEncoder.Marshal(map[int]any{1: 1, 2: time.Now().Add(month).UnixMilli(), 3: nil})
		clustertest.WriteFile(m.Config.Memory, "agreed-time", binary.BigEndian.AppendUint32(record, crc32.ChecksumIEEE(record)))
		clustertest.RemoveFile(m.Config.Memory, "running-time")
		m.Config.Memory.ReadUpTo(0)
		b.setClocks(0, m)
		m.Start()
		virtualtime.Sleep(5 * time.Second)

		b.wantSigns(app, true)
		b.wantDestroyedAt(b.deleteOrders(), 0)
		b.wantWarning("nodectl cluster upgrade")
		_, err := m.Client().ClusterUpgrade(t.Context(), api.UpgradeRequest{})
		clustertest.Must(t, err)
		virtualtime.Sleep(clockPoll + time.Second)
		b.wantNoClockWarning()
	})
}
