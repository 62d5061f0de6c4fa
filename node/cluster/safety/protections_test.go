package safety_test

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// healthy returns the status of three cards with every setting, two key versions and an escrow.
func healthy() *api.Status {
	nodes := []string{"a", "b", "c"}
	st := &api.Status{
		Quorum: true, CanLose: api.CanLose{Nodes: 1, Voters: 1, Shares: 1, Operators: 1}, Restore: api.Restore{Holders: nodes},
		KeyClasses: []api.KeyClass{{Type: "ed25519", BlobKind: "blob", Versions: 2, Nodes: nodes}},
		DKEK:       api.DKEK{KCV: "1", Threshold: 2, Files: []api.DKEKFiles{escrowOf("alice bob carol")}},
	}
	for _, id := range nodes {
		st.Members = append(st.Members, api.Member{ID: id, Name: id, Suffrage: "voter", Reachable: true, Settings: alike().Settings})
		st.DKEK.Holders = append(st.DKEK.Holders, api.ShareHolder{Node: id, Name: id})
		st.Devices = append(st.Devices,
			api.Device{Node: id, Name: id, Kind: "smartcard-hsm", KCV: "1", Types: alike().Types, BlobKinds: alike().BlobKinds})
	}
	return st
}

// alike describes a new node that is like those of healthy.
func alike() api.SetupState {
	settings := &api.NodeSettings{RequiredSink: true, TransitPort: true, Scratch: true}
	return api.SetupState{Settings: settings, Types: []string{"ed25519"}, BlobKinds: []string{"blob"}}
}

func escrowOf(people string) api.DKEKFiles {
	return api.DKEKFiles{KCV: "1", Threshold: 2, People: strings.Fields(people)}
}

// afterTheft adds a lost device with the former DKEK of a rekey.
func afterTheft(r api.Rekey) func(*api.Status) {
	r.FormerKCV = "0"
	return func(st *api.Status) {
		st.DKEK.Rekey, st.DKEK.FormerDevices = &r, []api.FormerDevice{{Name: "d", KCV: "0", Lost: "stolen"}}
	}
}

func TestProtections(t *testing.T) {
	gap := func(st *api.Status, hours time.Duration) {
		st.BackupGap = &api.BackupGap{Versions: 2, Since: st.Node.Time.Add(-hours * time.Hour)}
	}
	escrow := func(st *api.Status, people string) { st.DKEK.Files = append(st.DKEK.Files, escrowOf(people)) }
	for name, test := range map[string]struct {
		want   string // the rows that are not good
		change func(*api.Status)
	}{
		"healthy":         {"", func(*api.Status) {}},
		"no device":       {"key_devices bad 2", func(st *api.Status) { st.KeyClasses[0].Nodes = nil }},
		"no margin":       {"failures bad 0", func(st *api.Status) { st.CanLose.Nodes = 0 }},
		"one lacks sink":  {"required_sinks bad 1", func(st *api.Status) { st.Members[0].Settings.RequiredSink = false }},
		"one lacks port":  {"transit_port bad 1", func(st *api.Status) { st.Members[0].Settings.TransitPort = false }},
		"no scratch":      {"scratch_devices bad 1", func(st *api.Status) { st.Members[0].Settings.Scratch = false }},
		"software":        {"", func(st *api.Status) { st.Members[0].Settings.Scratch, st.Devices[0].Kind = false, "soft" }},
		"left out":        {"dkek_access bad 4", func(st *api.Status) { escrow(st, "alice bob dave") }},
		"one more person": {"", func(st *api.Status) { escrow(st, "alice bob carol dave") }},
		"not yet left":    {"", func(st *api.Status) { escrow(st, "alice bob"); st.DKEK.Files[1].Unfinished = true }},
		"former operator": {"dkek_access bad 3", func(st *api.Status) { st.DKEK.Files[0].FormerOperators = []string{"bob"} }},
		"forgotten":       {"dkek_access unknown 3", func(st *api.Status) { st.DKEK.FilesIncomplete = true }},
		"imported":        {"dkek_access unknown 3", func(st *api.Status) { st.DKEK.Origin = "imported" }},
		"new keys":        {"", func(st *api.Status) { gap(st, 47) }},
		"overdue":         {"backups bad 2", func(st *api.Status) { gap(st, 49) }},
		"hourly":          {"backups bad 2", func(st *api.Status) { gap(st, 3); st.Members[1].Settings.BackupEverySeconds = 3600 }},
		"embedded":        {"backups unknown 2", func(st *api.Status) { gap(st, 49); st.HostLog = &api.HostLog{} }},
		"stopped":         {"plans bad 1", func(st *api.Status) { st.StoppedPlans = []api.StoppedPlan{{Done: 1}} }},
		"killed early":    {"plans unknown 1", func(st *api.Status) { st.StoppedPlans = []api.StoppedPlan{{}} }},
		"unconfirmed":     {"backups unknown 0", func(st *api.Status) { st.Backup = &api.Backup{Unconfirmed: true} }},
		"theft, dealt":    {"dkek_access bad 3", afterTheft(api.Rekey{NotRewrapped: 2})},
		"theft, rewrap":   {"dkek_access bad 3", afterTheft(api.Rekey{FormerBlobs: 2})},
		"theft, dropped":  {"", afterTheft(api.Rekey{})},
		"former operator who is named again": {"", func(st *api.Status) {
			st.DKEK.Files[0].FormerOperators = []string{"bob"}
			escrow(st, "alice bob carol")
		}},
		"silent": {"required_sinks unknown 0, transit_port unknown 0, scratch_devices unknown 0", func(st *api.Status) {
			st.Members[0].Settings = nil
		}},
	} {
		st := healthy()
		test.change(st)
		var rows []string
		for _, row := range safety.Protections(st) {
			if row.State != api.ProtectionGood {
				rows = append(rows, fmt.Sprint(row.Name, " ", row.State, " ", row.Count))
			}
		}
		if got := strings.Join(rows, ", "); got != test.want {
			t.Errorf("%s: got %q, want %q", name, got, test.want)
		}
		st.Quorum = false
		for _, row := range safety.Protections(st) {
			if row.State == api.ProtectionGood {
				t.Errorf("%s: %s is good without a quorum", name, row.Name)
			}
		}
	}
}

func TestProjection(t *testing.T) {
	replace := func(change func(*api.SetupState)) func(*safety.Projection) {
		return func(p *safety.Projection) {
			state := alike()
			change(&state)
			p.Join(api.Endpoint{ID: "d", Name: "d"}, "smartcard-hsm", state)
			p.Provision("d")
			p.Deal([]string{"b", "c", "d"}, 2)
			p.Remove("a")
		}
	}
	for name, test := range map[string]struct {
		want  string // the effects; ! marks a bad one
		steps func(*safety.Projection)
	}{
		"alike": {"dkek_access", replace(func(*api.SetupState) {})},
		"other format": {"key_devices! key_devices scratch_devices dkek_access",
			replace(func(s *api.SetupState) { s.BlobKinds = []string{"other"} })},
		"no settings": {"required_sinks! transit_port! scratch_devices! dkek_access",
			replace(func(s *api.SetupState) { *s.Settings = api.NodeSettings{} })},
		"old release": {"required_sinks transit_port scratch_devices dkek_access",
			replace(func(s *api.SetupState) { *s = api.SetupState{} })},
		"removal":     {"key_devices failures! dkek_access", func(p *safety.Projection) { p.Remove("a") }},
		"approvals":   {"failures", func(p *safety.Projection) { p.SetSpareOperators(0) }},
		"key":         {"backups", func(p *safety.Projection) { p.AddKey() }},
		"key, backup": {"", func(p *safety.Projection) { p.AddKey(); p.Backup() }},
		"escrow": {"failures dkek_access!",
			func(p *safety.Projection) { p.Escrow([]api.EscrowPerson{{Name: "alice"}, {Name: "bob"}}, 2) }},
		"rekey": {"failures", func(p *safety.Projection) {
			p.Rekey("1")
			p.Escrow([]api.EscrowPerson{{Name: "alice"}, {Name: "bob"}}, 2)
		}},
		"last device": {"key_devices! lost", func(p *safety.Projection) { p.Wipe("a"); p.Wipe("b"); p.Wipe("c") }},
	} {
		st := healthy()
		p := safety.NewProjection(*st)
		test.steps(p)
		var effects []string
		for _, e := range p.Effects() {
			effects = append(effects, string(e.Name)+map[bool]string{true: "!"}[e.Bad])
		}
		if p.DescribeLostKeys() != "" {
			effects = append(effects, "lost")
		}
		if got := strings.Join(effects, " "); got != test.want {
			t.Errorf("%s: got %q, want %q: %v", name, got, test.want, p.Effects())
		}
		if !reflect.DeepEqual(st, healthy()) {
			t.Errorf("%s: the projection has changed the status", name)
		}
	}
}

// replacing returns what the review says if the new node d takes the place of a.
func replacing(st *api.Status, d api.SetupState) string {
	p := safety.NewProjection(*st)
	p.Remove("a")
	p.Join(api.Endpoint{ID: "d", Name: "d"}, "smartcard-hsm", d)
	p.Provision("d")
	p.Deal([]string{"b", "c", "d"}, 2)
	return fmt.Sprint(p.Effects())
}

func TestKeysWithFewDevicesLimitTheToleratedFailures(t *testing.T) {
	const want = "but 3 key versions (aes-256; wrapped for blob) would be unusable after the loss of b"
	st := healthy()
	st.KeyClasses = append(st.KeyClasses, api.KeyClass{Type: "aes-256", BlobKind: "blob", Versions: 3})
	for nodes, limited := range map[string]bool{"b": true, "b c": false} {
		st.KeyClasses[1].Nodes = strings.Fields(nodes)
		for _, said := range []string{fmt.Sprint(safety.Protections(st)), replacing(st, alike())} {
			if strings.Contains(said, want) != limited {
				t.Errorf("with the devices %s: %s", nodes, said)
			}
		}
	}
}

func TestAReviewAdvisesOnTheNewNode(t *testing.T) {
	const setup, scratch = "run nodectl node setup again on d", "a drill or reshare will fail on d unless"
	st, d := healthy(), alike()
	st.Members[1].Settings.RequiredSink = false
	if said := replacing(st, d); strings.Contains(said, "node setup") || strings.Contains(said, scratch) {
		t.Errorf("only a member lacks a setting: %s", said)
	}
	d.Types = []string{"aes-256"}
	if said := replacing(st, d); !strings.Contains(said, scratch) {
		t.Errorf("the new device can hold no key: %s", said)
	}
	d.Settings = &api.NodeSettings{}
	if said := replacing(st, d); strings.Count(said, setup) != 3 {
		t.Errorf("the new node lacks three settings: %s", said)
	}
}

func TestReviewsShowWhatGetsWorse(t *testing.T) {
	people := func(names string) (all []api.EscrowPerson) {
		for name := range strings.FieldsSeq(names) {
			all = append(all, api.EscrowPerson{Name: name})
		}
		return all
	}
	rekey := func(names string, threshold int) func(*safety.Projection) {
		return func(p *safety.Projection) { p.Rekey("1"); p.Escrow(people(names), threshold) }
	}
	unchanged := func(*api.Status) {}
	for name, test := range map[string]struct {
		before func(*api.Status)
		steps  func(*safety.Projection)
		want   string // empty if nothing gets worse
	}{
		"same escrow":    {unchanged, rekey("alice bob carol", 2), ""},
		"no spare share": {unchanged, rekey("alice bob", 2), "the escrow has no spare share"},
		"first escrow":   {func(st *api.Status) { st.DKEK.Files = nil }, rekey("alice bob", 2), "no spare share"},
		"fewer spare shares": {func(st *api.Status) { st.DKEK.Files[0] = escrowOf("alice bob carol dave") },
			rekey("alice bob carol", 2), "and of 2 escrow shares)"},
		"lower escrow threshold": {func(st *api.Status) { st.DKEK.Files[0].Threshold = 3 },
			rekey("alice bob carol", 2), "any 3 of alice, bob, carol (escrow))"},
		"lower threshold": {func(st *api.Status) { st.DKEK.Threshold = 3 },
			func(p *safety.Projection) { p.Deal([]string{"a", "b", "c"}, 2) }, "(now: the DKEK can be assembled by any 3 "},
		"removed device": {unchanged, func(p *safety.Projection) { p.Remove("a") }, "the removed device of a (now"},
	} {
		st := healthy()
		test.before(st)
		p := safety.NewProjection(*st)
		test.steps(p)
		effects := p.Effects()
		if !strings.Contains(fmt.Sprint(effects), test.want) || test.want == "" && effects != nil {
			t.Errorf("%s: got %v, want %q", name, effects, test.want)
		}
	}
	p := safety.NewProjection(*healthy())
	p.Remove("a")
	p.Rekey("1")
	if effects := fmt.Sprint(p.Effects()); strings.Contains(effects, "removed device") {
		t.Errorf("after a rekey, the removed device opens no current key: %s", effects)
	}
}

// Alerts depend on the states of the rows, so these facts appear only in the texts.
func TestRowsNameFactsWithoutTurningBad(t *testing.T) {
	st := healthy()
	st.Quarantine = []api.QuarantinedKeys{{Labels: []string{"payroll@1"}, Nodes: []string{"a", "b"}}}
	st.DKEK.Files[0].Threshold = 3
	st.DKEK.FormerDevices = []api.FormerDevice{
		{Name: "far", KCV: "1", Open: 1},
		{Name: "kept", KCV: "1", Open: 1, Kept: "it is in the safe"},
		{Name: "old", KCV: "0", Open: 1},
	}
	want := map[api.ProtectionName]string{
		api.ProtectionKeyDevices: "only in quarantine at a, b (payroll@1)",
		api.ProtectionFailures:   "the escrow has no spare share, so the loss of one share makes it useless",
		api.ProtectionDKEKAccess: "the removed device of far, kept",
	}
	for _, row := range safety.Protections(st) {
		if row.State != api.ProtectionGood || !strings.HasSuffix(row.Text, want[row.Name]) {
			t.Errorf("got %+v, want a good row that ends with %q", row, want[row.Name])
		}
	}
}

func TestWeakerEscrow(t *testing.T) {
	previous := &api.Escrow{Threshold: 3, People: strings.Fields("alice bob carol dave erin")}
	for threshold, want := range map[int]string{
		2: "the number of escrow shares needed to reconstruct the DKEK falls from 3 to 2",
		3: "",
		4: "the number of spare escrow shares falls from 2 to 1",
		5: "the escrow has no spare share, so the loss of one share makes it useless: to have a spare, add another person",
	} {
		next := &fsm.Escrow{Plan: dkek.Plan{Threshold: threshold}, People: make([]fsm.EscrowPerson, 5)}
		if got := strings.Join(safety.WeakEscrowWarnings(next, previous), "; "); got != want {
			t.Errorf("%d of 5: got %q, want %q", threshold, got, want)
		}
	}
}

func TestTheWarningOfALateFetcherBeginsWithTheProblem(t *testing.T) {
	st := healthy()
	st.Offsite = &api.Offsite{Overdue: true, Fetchers: []api.OffsiteFetcher{{Name: "vault", Overdue: true}}}
	rows := safety.Protections(st)
	backups := rows[slices.IndexFunc(rows, func(p api.Protection) bool { return p.Name == api.ProtectionBackups })]
	if !strings.HasPrefix(backups.Text, "no recent backup was stored by the fetcher vault; ") {
		t.Errorf("the warning is %q", backups.Text)
	}
}
