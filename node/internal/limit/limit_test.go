package limit

import (
	"crypto/sha256"
	"math/rand/v2"
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

var began = time.Unix(1e9, 0)

func one(count, seconds uint64) ConsumeRequest {
	return ConsumeRequest{Quotas: []Quota{{Count: count, Seconds: seconds}}, Uses: 1}
}

// No span of the limit's time has more uses than it allows. A use is refused only if a span that is a
// sixtieth longer would, and is admitted at the time that the refusal names, but not before.
func TestWindowSlides(t *testing.T) {
	const count, period = 20, time.Minute
	random, l, now := rand.New(rand.NewPCG(1, 2)), newLedger(), began
	var admitted []time.Time
	within := func(d time.Duration) (uses uint64) {
		for i := len(admitted) - 1; i >= 0 && now.Sub(admitted[i]) < d; i-- {
			uses++
		}
		return uses
	}
	refusals := 0
	for range 5000 {
		now = now.Add(time.Duration(random.IntN(3000)) * time.Millisecond)
		q := one(count, 60)
		q.Uses += random.Uint64N(4)
		if taken := l.consume(q, dkek.NodeID{}, now); taken.Wait > 0 {
			if refusals++; within(period+period/slotsPerPeriod)+q.Uses <= count {
				t.Fatalf("%d uses are refused after %d", q.Uses, within(period+period/slotsPerPeriod))
			}
			now = now.Add(clampedDuration(taken.Wait))
			if l.consume(q, dkek.NodeID{}, now.Add(-time.Millisecond)).Wait == 0 || l.consume(q, dkek.NodeID{}, now).Wait > 0 {
				t.Fatalf("there is not room after exactly %d ms", taken.Wait)
			}
		}
		for range q.Uses {
			admitted = append(admitted, now)
		}
		if within(period) > count {
			t.Fatalf("%d uses within a minute", within(period))
		}
	}
	if l.sweep(now.Add(2 * period)); refusals == 0 || l.entryCount != 0 || len(l.quotas) != 0 {
		t.Errorf("%d refusals; %d entries are left", refusals, l.entryCount)
	}
}

func TestAllQuotasOrNone(t *testing.T) {
	l, wide, narrow := newLedger(), Quota{quotaID{1}, 10, 60}, Quota{quotaID{2}, 1, 600}
	q := ConsumeRequest{Quotas: []Quota{wide, narrow}, Uses: 1}
	l.consume(q, dkek.NodeID{}, began)
	if taken := l.consume(q, dkek.NodeID{}, began); taken != (ConsumeResponse{610_000, 1}) || l.used(wide.ID, began) != 1 {
		t.Errorf("%+v, and %d uses of the other quota", taken, l.used(wide.ID, began))
	}
}

func TestRepeatsCountOnce(t *testing.T) {
	type sent struct {
		via, content byte
		repeated     bool
		after        time.Duration
	}
	for name, c := range map[string]struct {
		requests []sent
		want     uint64
	}{
		"to three nodes":               {[]sent{{1, 1, false, 0}, {2, 1, true, 0}, {3, 1, true, 0}}, 1},
		"the repetition arrives first": {[]sent{{2, 1, true, 0}, {1, 1, false, 0}, {3, 1, false, 0}}, 2},
		"twice at one node":            {[]sent{{1, 1, false, 0}, {2, 1, true, 0}, {2, 1, true, 0}}, 2},
		"two requests that are alike":  {[]sent{{1, 1, false, 0}, {2, 1, false, 0}}, 2},
		"with another content":         {[]sent{{1, 1, false, 0}, {2, 2, true, 0}}, 2},
		"too late":                     {[]sent{{1, 1, false, 0}, {2, 1, true, retryWindow + 1}}, 2},
	} {
		l := newLedger()
		for _, s := range c.requests {
			q, digest := one(10, 3600), sha256.Sum256([]byte{s.content})
			q.Digest, q.Repeated = digest[:], s.repeated
			l.consume(q, dkek.NodeID{s.via}, began.Add(s.after))
		}
		if got := l.used(quotaID{}, began); got != c.want {
			t.Errorf("%s: %d uses, want %d", name, got, c.want)
		}
	}
}

func TestDigests(t *testing.T) {
	client, key := &fsm.Client{}, &fsm.Key{}
	seen := map[string]bool{}
	for i, u := range []Operation{
		{Key: key}, {Key: &fsm.Key{ID: fsm.KeyID{1}}}, {Key: key, Version: 1}, {Key: key, Verb: fsm.MAC}, {Key: key, Input: []byte{1}},
		{Key: key, Additional: []byte{1}}, {Key: key, Parameters: [2]string{"", "pss"}},
	} {
		for _, inputs := range [][][]byte{nil, {u.Input, {2}}, {u.Input, {3}}} {
			digest := string(u.digest(client, inputs))
			if seen[digest] {
				t.Errorf("use %d with inputs %v has the digest of another", i, inputs)
			}
			seen[digest] = true
		}
	}
	named := &fsm.Key{Policy: fsm.KeyPolicy{Clients: []dkek.Fingerprint{{1}}}}
	if secret := (Operation{Key: named, Verb: fsm.Encrypt}); secret.digest(client, nil) != nil {
		t.Error("the hash of a plaintext leaves the node, for a key that names its clients")
	}
}

// Counts add up, however often and over whichever nodes they are copied, in pages of any size.
func TestCopiesAddUp(t *testing.T) {
	ledgers, now := []*ledger{newLedger(), newLedger(), newLedger()}, began
	next := map[[2]int]CountsRequest{}
	copyFrom := func(to, from int) {
		for more := true; more; {
			answer := ledgers[from].changes(next[[2]int{to, from}], 2, now)
			ledgers[to].merge(answer.Counts, now)
			next[[2]int{to, from}], more = answer.Next, answer.More
		}
	}
	for i := range 30 {
		now = now.Add(20 * time.Second)
		ledgers[i%3].consume(one(100, 3600), dkek.NodeID{}, now)
		if i%10 == 9 {
			for _, pair := range [][2]int{{1, 0}, {1, 2}, {0, 1}, {2, 1}} {
				copyFrom(pair[0], pair[1])
			}
		}
	}
	for i, l := range ledgers {
		if used, later := l.used(quotaID{}, now), l.used(quotaID{}, now.Add(61*time.Minute)); used != 30 || later != 0 {
			t.Errorf("ledger %d has %d uses, and %d after their time", i, used, later)
		}
	}
}

func TestTimeBetweenStopAndStartCounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		years := 0
		n := localtest.NewWith(t, local.Config{Clock: func() time.Time { return time.Now().AddDate(years, 0, 0) }})
		l := Open(n)
		l.ledger.consume(one(1, 3600), n.ID(), time.Now())
		l.save(&saveState{})
		virtualtime.Sleep(time.Hour)
		if taken := Open(n).ledger.consume(one(1, 3600), n.ID(), time.Now()); taken.Wait != 60_000 {
			t.Errorf("an hour later: %+v", taken)
		}
		years = -1
		if taken := Open(n).ledger.consume(one(1, 3600), n.ID(), time.Now()); taken.Wait != 61*60_000 {
			t.Errorf("with a clock that was put back: %+v", taken)
		}
	})
}

func TestHours(t *testing.T) {
	office := api.Hours{Days: []string{"mon", "tue", "wed", "thu", "fri"}, From: "08:00", Until: "18:00", Zone: "Europe/Berlin"}
	night := api.Hours{Days: []string{"sat"}, From: "22:00", Until: "06:00", Zone: "Asia/Kolkata"}
	gap := api.Hours{Days: []string{"sun"}, From: "02:15", Until: "02:45", Zone: "Europe/Berlin"}
	half := api.Hours{From: "02:30", Until: "24:00", Zone: "Europe/Berlin"}
	for _, c := range []struct {
		hours      api.Hours
		now, opens string // in UTC
	}{
		{office, "2026-01-05 06:59", "2026-01-05 07:00"},
		{office, "2026-01-05 07:00", "2026-01-05 07:00"},
		{office, "2026-01-05 16:59", "2026-01-05 16:59"},
		{office, "2026-01-05 17:00", "2026-01-06 07:00"},
		{office, "2026-03-27 17:00", "2026-03-30 06:00"}, // summer time begins on that weekend
		{night, "2026-01-02 23:00", "2026-01-03 16:30"},  // Saturday morning there
		{night, "2026-01-04 00:29", "2026-01-04 00:29"},  // Sunday morning
		{night, "2026-01-04 00:30", "2026-01-10 16:30"},
		{gap, "2026-03-28 12:00", "2026-04-05 00:15"},  // these hours do not exist on 29 March
		{gap, "2026-10-25 00:45", "2026-10-25 01:15"},  // and twice on 25 October
		{half, "2026-03-29 00:00", "2026-03-29 01:00"}, // the clock jumps into them
	} {
		h, err := HoursFromWire(&c.hours)
		if err != nil || !reflect.DeepEqual(*apiform.Hours(h), c.hours) {
			t.Fatalf("%v: %+v, %v", c.hours, h, err)
		}
		const layout = "2006-01-02 15:04"
		zone, _ := loadZone(h.Zone)
		now, _ := time.Parse(layout, c.now)
		if got := nextOpen(h, now.In(zone)).UTC().Format(layout); got != c.opens {
			t.Errorf("%v at %s: open at %s, want %s", c.hours, c.now, got, c.opens)
		}
	}
	for _, bad := range []api.Hours{
		{From: "08:00", Until: "18:00"}, {From: "08:00", Until: "18:00", Zone: "Local"}, {From: "08:00", Until: "18:00", Zone: "Europe/Bern"},
		{From: "8", Until: "18:00", Zone: "UTC"}, {From: "08:00", Until: "24:01", Zone: "UTC"},
		{Days: []string{"mo"}, From: "08:00", Until: "18:00", Zone: "UTC"},
	} {
		if _, err := HoursFromWire(&bad); err == nil {
			t.Errorf("%v is accepted", bad)
		}
	}
}

// FuzzHours checks that hours that are read open within 15 days, and not a second earlier.
func FuzzHours(f *testing.F) {
	f.Add("sun", "02:15", "02:45", "Europe/Berlin", uint32(1774699200))
	f.Add("sat", "22:00", "00:00", "Australia/Lord_Howe", uint32(0))
	f.Fuzz(func(t *testing.T, day, from, until, name string, second uint32) {
		h, err := HoursFromWire(&api.Hours{Days: []string{day}, From: from, Until: until, Zone: name})
		if err != nil || h.From == h.Until || h.From == minutesPerDay { // the state refuses these
			return
		}
		zone, _ := loadZone(name)
		now := time.Unix(int64(second), 0).In(zone)
		opens := nextOpen(h, now)
		if !isOpen(h, opens) || opens.Sub(now) > 15*24*time.Hour || opens.After(now) && isOpen(h, opens.Add(-time.Second)) {
			t.Errorf("%+v at %v: open at %v", h, now, opens)
		}
	})
}

func FuzzFile(f *testing.F) {
	n := localtest.New(f)
	l := Open(n)
	l.ledger.consume(one(1, 3600), n.ID(), time.Now())
	l.save(&saveState{})
	seed, err := n.Files().Read(countsFile)
	if err != nil {
		f.Fatal(err)
	}
	localtest.FuzzFile(f, n, countsFile, seed, func(*testing.T, []byte) error { return (&Limiter{node: n, ledger: newLedger()}).load() })
}

func FuzzAnswers(f *testing.F) {
	localtest.FuzzResponses(f, func(t *testing.T, answer any) {
		if counts, ok := answer.(*CountsResponse); ok {
			l := newLedger()
			l.merge(counts.Counts, began)
			if l.sweep(began.Add(2 * fsm.MaxUsePeriod)); l.entryCount != 0 {
				t.Errorf("%+v never expires", counts)
			}
		}
	}, CountsResponse{Counts: []Count{{Run: 1, Uses: 1, Left: 1 << 63}}, More: true}, ConsumeResponse{1, 1})
}
