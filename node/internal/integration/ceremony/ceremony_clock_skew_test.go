package ceremony_test

import (
	"crypto/rand"
	"math"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/transport"
)

// withClock starts a cluster in which the clock of one member is wrong, and waits until
// the members have compared their clocks.
func withClock(t *testing.T, wrong int, ahead time.Duration) *nodetest.Cluster {
	var started atomic.Bool // the first node has nobody to outvote it
	c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Now: func(member int) time.Time {
		if member == wrong && started.Load() {
			return time.Now().Add(ahead)
		}
		return time.Now()
	}})
	started.Store(true)
	if !c.Members[0].Leads() {
		t.Fatal("the first member does not lead, so the log's time is not what this test wants")
	}
	virtualtime.Sleep(15 * time.Second)
	return c
}

// makeToken makes a token through a member's API, as nodectl does.
func makeToken(t *testing.T, c *nodetest.Cluster, at *nodetest.Member, seconds int64) *api.JoinToken {
	t.Helper()
	cluster, _ := at.View().Cluster()
	token := &api.JoinToken{Cluster: at.Cluster(), Address: at.Addr(), Fingerprint: at.Fingerprint(),
		Govern: cluster.Operators.Number, Operators: cluster.Operators.Digest()}
	rand.Read(token.Secret[:])
	fingerprint, err := transport.JoinTokenFingerprint(token.Secret[:])
	if err != nil {
		t.Fatal(err)
	}
	clustertest.Decode[api.Token](t, clustertest.NewBrowser(t, c, c.Operators[0].Key).Post(at, "/v1/tokens",
		api.TokenCreateRequest{Fingerprint: fingerprint.String(), ExpiresSeconds: seconds}))
	return token
}

// join lets a new member join with a token that was just made.
func join(t *testing.T, c *nodetest.Cluster, at *nodetest.Member, seconds int64) {
	t.Helper()
	token := makeToken(t, c, at, seconds)
	m := c.NewMember()
	m.Start()
	if err := m.Join(t.Context(), token); err != nil {
		t.Fatalf("join: %v", err)
	}
	c.Eventually(m.Name+" votes", func() bool {
		row, ok := m.View().Member(m.ID())
		return ok && row.Voter
	})
}

// clockWarnings returns the lines about clocks in a member's status.
func clockWarnings(t *testing.T, m *nodetest.Member) string {
	var lines []string
	for _, w := range clustertest.StatusOnSocket(t.Context(), m.Node).Warnings {
		if strings.Contains(w, "clock") {
			lines = append(lines, w)
		}
	}
	return strings.Join(lines, "\n")
}

// If the leader's clock is wrong by hours, every member still works with the defaults,
// and the status of every member names the wrong clock.
func TestTheLeadersClockIsWrong(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, ahead := range clustertest.SampleCases(t,
		map[string]time.Duration{"an hour ahead": time.Hour, "two hours ahead": 2 * time.Hour, "an hour behind": -time.Hour}) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := withClock(t, 0, ahead)
				leader, honest := c.Members[0], c.Members[1]
				for _, m := range c.Members {
					said := clockWarnings(t, m)
					direction := map[bool]string{true: " ahead of", false: " behind"}[ahead > 0]
					if !strings.Contains(said, "node-0's clock is "+words.Duration(ahead.Abs())+direction) ||
						strings.Contains(said, "node-1's") || strings.Contains(said, "node-2's") {
						t.Errorf("%s says: %s", m.Name, said)
					}
				}
				_, figure, _ := strings.Cut(string(clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(leader, "/metrics").Body),
					"\nkeycustodian_clock_ahead_seconds ")
				figure, _, _ = strings.Cut(figure, "\n")
				if seconds, err := strconv.ParseFloat(figure, 64); err != nil || math.Abs(seconds-ahead.Seconds()) > 1 {
					t.Errorf("the metrics say that it is %q ahead", figure)
				}
				join(t, c, honest, 0)
				join(t, c, leader, 0)

				opened, err := leader.OpenCreate(t.Context(), node.CeremonyOptions{})
				if err != nil {
					t.Fatal(err)
				}
				c.Approve(opened.ID, 1)
				c.Done(opened.ID)
				target := clustertest.BlankDevice(c, c.Members[2])
				id := clustertest.OpenProvision(t, honest, node.CeremonyOptions{Node: target.ID(), Expires: 10 * time.Minute})
				c.Approve(id, 1)
				c.Done(id)
				if opened, err = clustertest.CeremoniesOf(honest.Node).OpenDrill(t.Context(), node.CeremonyOptions{Expires: fsm.MaxCeremonyTTL}); err != nil {
					t.Fatal(err)
				}
				c.Approve(opened.ID, 1)
				c.Done(opened.ID)

				if _, err := honest.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
					t.Fatal(err)
				}
				if err := clustertest.DeleteAfter(t.Context(), honest.Node, "k", time.Minute); err != nil {
					t.Fatal(err)
				}
				key, _ := honest.View().Key("k")
				virtualtime.Sleep(50 * time.Second)
				if v, _ := honest.View().Version(key.ID, 1); v.State != fsm.Pending {
					t.Errorf("before its time the version is %s", v.State)
				}
				virtualtime.Sleep(20 * time.Second)
				if v, _ := honest.View().Version(key.ID, 1); v.State != fsm.Destroyed {
					t.Errorf("after its time the version is %s", v.State)
				}
			})
		})
	}
}

// The lifetime of a short token counts from the leader's clock, even if nothing was
// committed for longer than that lifetime.
func TestTokenAfterASilence(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := withClock(t, 0, 2*time.Hour)
		virtualtime.Sleep(5 * time.Minute)
		join(t, c, c.Members[1], 60)
	})
}

// If a holder's clock is ahead, every status names it, and the refusal says by whose time
// the ceremony has expired.
func TestAHoldersClockIsWrong(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := withClock(t, 2, 2*time.Hour)
		opened, err := c.Members[1].OpenCreate(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		virtualtime.Sleep(5 * time.Second)
		_, err = askShare(t.Context(), c.Members[1].Node, c.Members[2].ID(), "share.deal", opened.ID)
		for _, part := range []string{"expired 1 hour", "by the clock of node-2", "by the cluster's log time it has ",
			"node-2's clock is 2 hours ahead of", "correct the clock"} {
			if err == nil || !strings.Contains(err.Error(), part) {
				t.Errorf("want %q in: %v", part, err)
			}
		}
		for _, m := range c.Members {
			if said := clockWarnings(t, m); !strings.Contains(said, "node-2's clock is 2 hours ahead of") || strings.Contains(said, "log time") {
				t.Errorf("%s says: %s", m.Name, said)
			}
		}
	})
}

// After most clocks were ahead, the leader sets the log time back once they are right again.
func TestTheLogsTimeIsAhead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var ahead atomic.Int64
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Now: func(member int) time.Time {
			if member != 1 {
				return time.Now().Add(time.Duration(ahead.Load()))
			}
			return time.Now()
		}})
		virtualtime.Sleep(15 * time.Second)
		if said := clockWarnings(t, c.Members[1]); said != "" {
			t.Errorf("with all clocks right: %s", said)
		}
		opened, err := c.Members[1].OpenCreate(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		token := makeToken(t, c, c.Members[1], 0)
		ahead.Store(int64(3 * time.Hour))
		virtualtime.Sleep(15 * time.Second)
		const why = "node-1's clock is 3 hours behind"
		if row := clustertest.AwaitEnd(c, opened.ID); row.Outcome != fsm.OutcomeExpired || !strings.Contains(row.Detail, why) {
			t.Errorf("the ceremony that wrong clocks ended: %s: %s", row.Outcome, row.Detail)
		}
		late := c.NewMember()
		late.Start()
		if err := late.Join(t.Context(), token); err == nil || !strings.Contains(err.Error(), "has expired") || !strings.Contains(err.Error(), why) {
			t.Errorf("the token that wrong clocks ended: %v", err)
		}
		join(t, c, c.Members[1], 60)
		ahead.Store(0)
		virtualtime.Sleep(15 * time.Second)
		if said := clockWarnings(t, c.Members[1]); said != "" {
			t.Errorf("after they were set right: %s", said)
		}
	})
}

// If two clocks differ, nobody knows which one is wrong.
func TestTwoClocksDiffer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true, Now: func(member int) time.Time {
			return time.Now().Add(time.Duration(member) * -time.Minute)
		}})
		virtualtime.Sleep(15 * time.Second)
		said := clockWarnings(t, c.Members[0])
		if !strings.Contains(said, "no majority of them agrees") || !strings.Contains(said, "node-0 0 seconds, node-1 -1 minute") {
			t.Errorf("says: %s", said)
		}
	})
}

// All clocks were years ahead when the backup was made.
func TestARestoreSetsTheLogsTimeBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC))) // a restore distrusts a clock before 2026
		var wrong atomic.Bool
		c := nodetest.StartWith(t, 3, nodetest.Options{Now: func(int) time.Time {
			if wrong.Load() {
				return time.Now().AddDate(2, 0, 0)
			}
			return time.Now()
		}})
		for _, key := range []string{"first", "second"} {
			wrong.Store(true)
			virtualtime.Sleep(15 * time.Second)
			clustertest.MakeKey(t, c.Leader(), key)
			file := clustertest.Backup(t, c)
			c.CrashAll()
			wrong.Store(false)
			clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})
			virtualtime.Sleep(time.Minute)
			if said := clockWarnings(t, c.Follower()); said != "" {
				t.Errorf("after the restore: %s", said)
			}
			clustertest.ReplaceDevice(t, c, c.Follower(), key)
		}
	})
}
