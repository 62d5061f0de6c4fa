package keys_test

import (
	"crypto"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const (
	month    = 30 * 24 * time.Hour
	tenYears = 120 * month
	// deletionWait is short enough to pass in virtual time.
	deletionWait = 4 * time.Minute
	// clockPoll is how often nodes poll the clocks, and save the countdowns of deletions.
	clockPoll = 10 * time.Second
)

// boards is a cluster of up to three nodes with the keys ca and orders, whose clocks can be set.
type boards struct {
	*clustertest.Fixture
	t     *testing.T
	ahead [3]atomic.Int64
}

func withBoards(t *testing.T, test func(t *testing.T, b *boards)) { withBoardsOf(t, 3, test) }

func withBoardsOf(t *testing.T, size int, test func(t *testing.T, b *boards)) {
	withBoardsAt(t, size, fsm.CommandVersion, test)
}

func withBoardsAt(t *testing.T, size int, version uint64, test func(t *testing.T, b *boards)) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := &boards{t: t}
		b.Fixture = clustertest.Start(t, size, nodetest.Options{Now: func(member int) time.Time {
			return time.Now().Add(time.Duration(b.ahead[member].Load()))
		}, Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }})
		b.Create(b.Leader(), "ca", hsm.ECDSAP256)
		b.Create(b.Leader(), "orders", hsm.ECDSAP256)
		test(t, b)
	})
}

func (b *boards) setClocks(ahead time.Duration, members ...*nodetest.Member) {
	for _, m := range members {
		b.ahead[slices.Index(b.Members, m)].Store(int64(ahead))
	}
}

func backTo1970() time.Duration { return time.Until(time.Unix(20, 0)) }

// boot cuts the power of members, and starts them with the given clocks.
func (b *boards) boot(ahead time.Duration, members ...*nodetest.Member) {
	b.CrashAll(members...)
	b.setClocks(ahead, members...)
	for _, m := range members {
		m.Start()
	}
	virtualtime.Sleep(5 * time.Second)
}

// deleteOrders deletes the key orders, and returns when it is due by the monotonic clock.
func (b *boards) deleteOrders() time.Time {
	b.t.Helper()
	due := time.Now().Add(deletionWait)
	clustertest.Must(b.t, clustertest.DeleteAfter(b.t.Context(), b.Leader().Node, "orders", deletionWait))
	return due
}

// wantDestroyedAt checks that orders is destroyed at due, or at most late after it.
func (b *boards) wantDestroyedAt(due time.Time, late time.Duration) {
	b.t.Helper()
	isPending := func() bool {
		view := b.Leader().View()
		key, _ := view.Key("orders")
		version, _ := view.Version(key.ID, 1)
		return version.State == fsm.Pending
	}
	if virtualtime.Sleep(time.Until(due) - time.Second); !isPending() {
		b.t.Fatal("the key was destroyed early")
	}
	if virtualtime.Sleep(2*time.Second + late); isPending() {
		b.t.Fatal("the key was not destroyed")
	}
}

func (b *boards) addClient(name string, validFor time.Duration) *nodetest.Operator {
	app := nodetest.NewOperator(name)
	clustertest.Call(b.Cluster, b.Leader(), api.ClientAdd, api.ClientAddRequest{
		Name: name, Role: api.User, Prefixes: []string{""}, Verbs: []api.Verb{api.VerbSign},
		Public: app.Public().Public, ValidForSeconds: int64(validFor.Seconds()),
	}, nil)
	return app
}

// wantSigns checks at every node whether app can sign.
func (b *boards) wantSigns(app *nodetest.Operator, want bool) {
	b.t.Helper()
	for _, m := range b.Members {
		request := api.SignRequest{Key: "ca", Inputs: [][]byte{make([]byte, crypto.SHA256.Size())}, Hash: "sha256"}
		if _, err := clustertest.Dial(b.Cluster, app, m).KeySign(b.t.Context(), request); (err == nil) != want {
			b.t.Errorf("%s signs at %s: %v", app.Name, m.Name, err)
		}
	}
}

func (b *boards) wantWarning(want string) {
	b.t.Helper()
	if _, got := clustertest.StatusOn(b.Cluster, b.Leader(), api.TopicClock); !strings.Contains(got, want) {
		b.t.Errorf("the status warns %q, want %q", got, want)
	}
}

func TestOneWrongClockIsOutvoted(t *testing.T) {
	for name, ahead := range map[string]time.Duration{"ahead": tenYears, "behind": -tenYears} {
		t.Run(name, func(t *testing.T) {
			withBoards(t, func(t *testing.T, b *boards) {
				app, leader := b.addClient("app", month), b.Leader()
				_, err := leader.CreateKey(t.Context(), node.KeySpec{Name: "daily", Type: hsm.AES256, RotateEvery: 24 * time.Hour})
				clustertest.Must(t, err)
				due := b.deleteOrders()
				b.setClocks(ahead, leader)
				b.Create(leader, "other", hsm.AES256)
				b.wantSigns(app, true)
				b.wantDestroyedAt(due, 0)
				b.wantWarning("it is outvoted")
				if off := time.Since(time.UnixMilli(leader.View().Time())); off.Abs() > time.Minute {
					t.Errorf("the log time is wrong by %v", off)
				}
				if key, _ := leader.View().Key("daily"); key.Newest != 1 {
					t.Errorf("the key was rotated to version %d", key.Newest)
				}
			})
		})
	}
}

func TestAWrongClockDoesNotCloseOtherMembersCeremonies(t *testing.T) {
	withBoards(t, func(t *testing.T, b *boards) {
		opener := b.Follower()
		opened, err := clustertest.OpenKeyExport(t.Context(), opener.Node, "ca", node.CeremonyOptions{})
		clustertest.Must(t, err)
		b.setClocks(tenYears, b.Leader())
		virtualtime.Sleep(2 * time.Minute)
		if row, _ := opener.View().Ceremony(opened.ID); row.Outcome != fsm.OutcomeOpen {
			t.Errorf("the ceremony was closed as %v", row.Outcome)
		}
	})
}

func TestANewLeaderIsOutvotedFromItsStart(t *testing.T) {
	withBoards(t, func(t *testing.T, b *boards) {
		app, due := b.addClient("app", month), b.deleteOrders()
		for _, wrong := range b.Members {
			b.CrashAll()
			b.setClocks(0, b.Members...)
			b.setClocks(tenYears, wrong)
			for _, m := range b.Members {
				m.Start()
			}
			b.Create(b.Leader(), "after-"+wrong.Name, hsm.AES256)
			virtualtime.Sleep(5 * time.Second)
			b.wantSigns(app, true)
		}
		b.wantDestroyedAt(due, 3*clockPoll) // each power cut loses the time since the last poll
	})
}

func TestClocksThatDisagreeDoNotAffectDeletions(t *testing.T) {
	withBoards(t, func(t *testing.T, b *boards) {
		b.setClocks(tenYears, b.Members[0])
		b.setClocks(-tenYears, b.Members[1])
		virtualtime.Sleep(15 * time.Second)
		b.wantWarning("no majority of them agrees")
		b.wantDestroyedAt(b.deleteOrders(), 0)
	})
}

func TestABootIn1970(t *testing.T) {
	withBoards(t, func(t *testing.T, b *boards) {
		app, guest := b.addClient("app", month), b.addClient("guest", time.Minute)
		visitor := b.addClient("visitor", 5*time.Minute)
		virtualtime.Sleep(time.Minute + time.Second)
		b.boot(backTo1970(), b.Members...)
		b.wantSigns(app, true)
		b.wantSigns(visitor, true)
		b.wantSigns(guest, false)
		b.wantWarning("behind the cluster's time")

		b.wantDestroyedAt(b.deleteOrders(), 0)
		b.wantSigns(visitor, false)
		b.boot(backTo1970(), b.Members...)
		b.wantSigns(visitor, false)
		b.wantSigns(app, true)
	})
}

// The nodes boot with the time of their last shutdown, which nothing reveals to be a month old.
func TestADeletionUnderStaleClocksKeepsItsWait(t *testing.T) {
	correct := func(b *boards) {
		b.setClocks(month, b.Members...)
		virtualtime.Sleep(15 * time.Second)
	}
	for name, events := range map[string]func(b *boards){
		"correction": correct,
		"correction that does not reach the deadline": func(b *boards) {
			b.setClocks(deletionWait/2, b.Members...)
		},
		"power cut afterwards": func(b *boards) {
			b.setClocks(month, b.Members...)
			virtualtime.Sleep(2 * time.Second)
			b.boot(month, b.Members...)
		},
		"correction while all nodes are stopped": func(b *boards) { b.boot(month, b.Members...) },
		"correction by restarts": func(b *boards) {
			for _, m := range b.Members {
				b.boot(month, m)
				virtualtime.Sleep(10 * time.Second)
			}
		},
		"the next leader was down": func(b *boards) {
			absent := b.Follower()
			absent.Crash()
			correct(b)
			virtualtime.Sleep(time.Minute)
			absent.Start()
			virtualtime.Sleep(2 * clockPoll)
			// Only absent can win the election, because the other follower has missed an entry.
			leader := b.Leader()
			isOther := func(m *nodetest.Member) bool { return m != leader && m != absent }
			other := b.Members[slices.IndexFunc(b.Members, isOther)]
			other.Crash()
			b.Create(leader, "missed", hsm.AES256)
			leader.Crash()
			other.Start()
			if b.Leader() != absent {
				b.t.Fatal("another member leads")
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withBoards(t, func(t *testing.T, b *boards) {
				b.boot(0, b.Members...)
				due := b.deleteOrders()
				events(b)
				b.wantDestroyedAt(due, clockPoll)
			})
		})
	}
}

// A stalledLog delays the writes of entries.
type stalledLog struct {
	*raft.InmemStore
	until *atomic.Pointer[time.Time]
}

func (l stalledLog) StoreLogs(entries []*raft.Log) error {
	if until := l.until.Load(); until != nil {
		time.Sleep(time.Until(*until))
	}
	return l.InmemStore.StoreLogs(entries)
}

func TestADeletionThatCommitsAfterTheCorrectionKeepsItsWait(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	withBoards(t, func(t *testing.T, b *boards) {
		var stalledUntil atomic.Pointer[time.Time]
		b.CrashAll()
		for _, m := range b.Members {
			stores := clustertest.LogOf(m.Config.Memory)
			stores.Log = stalledLog{stores.Log.(*raft.InmemStore), &stalledUntil}
			m.Start()
		}
		virtualtime.Sleep(5 * time.Second)
		stalledUntil.Store(new(time.Now().Add(15 * time.Second)))
		time.AfterFunc(time.Second, func() { b.setClocks(month, b.Members...) })
		due := time.Now().Add(deletionWait)
		_ = clustertest.DeleteAfter(t.Context(), b.Leader().Node, "orders", deletionWait) // it may time out, but commits
		b.wantDestroyedAt(due, 20*time.Second)                                            // the period starts at the commit
	})
}

func TestOfTwoClocksAStaleOneIsIgnored(t *testing.T) {
	withBoards(t, func(t *testing.T, b *boards) {
		guest := b.addClient("guest", time.Minute)
		b.CrashAll()
		b.Members = b.Members[:2]
		b.setClocks(backTo1970(), b.Members[0])
		for _, m := range b.Members {
			m.Start()
		}
		virtualtime.Sleep(2 * time.Minute)
		b.wantSigns(guest, false)
	})
}

func TestADamagedTimeFileDestroysNothingEarly(t *testing.T) {
	withBoards(t, func(t *testing.T, b *boards) {
		app := b.addClient("app", 2*month)
		b.deleteOrders()
		virtualtime.Sleep(15 * time.Second)
		for _, m := range b.Members {
			clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
		}
		b.CrashAll()
		due := time.Now().Add(deletionWait)
		for i, m := range b.Members {
			content := clustertest.ReadFile(m.Config.Memory, "running-time")
			content[len(content)-1-4*i] ^= 0x40
			clustertest.WriteFile(m.Config.Memory, "running-time", content)
		}
		b.boot(month, b.Members...)
		b.wantSigns(app, true)
		b.wantDestroyedAt(due, clockPoll)
	})
}

func TestAStalePeerDoesNotReviveAClient(t *testing.T) {
	withBoardsOf(t, 2, func(t *testing.T, b *boards) {
		guest, right := b.addClient("guest", 24*time.Hour), b.Members[0]
		b.CrashAll()
		b.setClocks(month, right)
		for _, m := range b.Members {
			m.Start()
		}
		virtualtime.Sleep(15 * time.Second)
		b.Members = b.Members[:1]
		b.wantSigns(guest, false)
		b.Members = b.Members[:2]
	})
}

// The two peers agree with each other, but on a time that has certainly passed.
func TestPeersThatBootIn1970DoNotReviveAClient(t *testing.T) {
	withBoards(t, func(t *testing.T, b *boards) {
		app, guest := b.addClient("app", 2*month), b.addClient("guest", 24*time.Hour)
		virtualtime.Sleep(15 * time.Second)
		b.CrashAll()
		b.setClocks(month, b.Members[0])
		b.setClocks(backTo1970(), b.Members[1:]...)
		for _, m := range b.Members {
			m.Start()
		}
		virtualtime.Sleep(15 * time.Second)
		b.wantSigns(app, true)
		b.Members = b.Members[:1]
		b.wantSigns(guest, false)
		b.Members = b.Members[:3]
	})
}
