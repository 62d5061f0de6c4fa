package safety_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

var (
	oldKCV, newKCV = dkek.KCV{1}, dkek.KCV{2}
	a, b, c        = dkek.NodeID{'a'}, dkek.NodeID{'b'}, dkek.NodeID{'c'}
)

// shared returns a DKEK with the threshold 2. It has one letter for the share of each of a, b and c: Good, Away, Damaged or
// Removed. A plus sign adds files.
func shared(kcv dkek.KCV, letters string) safety.DKEK {
	letters, files := strings.CutSuffix(letters, "+")
	d := safety.DKEK{KCV: kcv, Threshold: 2, HasFiles: files}
	for i, letter := range letters {
		name := byte('a' + i)
		d.Shares = append(d.Shares, safety.Share{Node: dkek.NodeID{name}, Name: string(name), State: safety.ShareState(strings.IndexRune("RDAG", letter))})
	}
	return d
}

// at returns a cluster of three cards and one key, in which this step of a rekey is due.
func at(step, present, former string) safety.Facts {
	class := fsm.VersionClass{State: fsm.Enabled, Type: hsm.ECDSAP256, BlobKind: "blob", KCV: oldKCV}
	f, inDevices := safety.Facts{Current: shared(newKCV, present), Former: shared(oldKCV, former)}, oldKCV
	switch step {
	case api.RekeyDeal:
		f = safety.Facts{Current: shared(oldKCV, present)}
	case api.RekeyRewrap:
		f.RewrapDue = true
	case api.RekeyRefill:
		class.KCV, class.FormerKCV, class.Born = newKCV, oldKCV, oldKCV
	case api.RekeyRetire:
		class.KCV, class.Born, inDevices = newKCV, oldKCV, newKCV
	}
	f.Keys = []safety.KeyGroup{{VersionClass: class, Count: 1, HeldBy: []dkek.NodeID{a}}}
	for _, id := range []dkek.NodeID{a, b, c} {
		f.Devices = append(f.Devices, safety.Device{Node: id, Name: string(id[0]), Responsive: true, Device: fsm.Device{
			Kind: "smartcard-hsm", State: string(hsm.Ready), KCV: inDevices, Types: []hsm.KeyType{class.Type}, BlobKinds: []string{class.BlobKind},
		}})
	}
	return f
}

// says reports whether a text has a part. An empty part demands an empty text.
func says(text, part string) bool {
	return strings.Contains(text, part) && (text == "") == (part == "")
}

func TestWay(t *testing.T) {
	const reshare, rebuild, giveUp = "cluster change --escrow FILE or --at", "--new-cluster", "new keys"
	for _, row := range []struct {
		step, present, former string
		way                   api.RecoveryWay
		advises               []string
	}{
		{api.RekeyDeal, "GGD", "", api.ByShares, nil},
		{api.RekeyDeal, "GAD+", "", api.ByAbsentHolders, []string{reshare}},
		{api.RekeyDeal, "GRD+", "", api.ByReshare, []string{reshare}},
		{api.RekeyDeal, "GRR", "", api.ByNothingKnown, []string{reshare, giveUp}},
		{api.RekeyRewrap, "GGG+", "GAD+", api.ByAbsentHolders, []string{rebuild}},
		{api.RekeyRewrap, "GDD+", "GGG+", api.ByReshare, []string{reshare}},
		{api.RekeyRewrap, "GRR+", "GRR+", api.ByRebuild, []string{rebuild}},
		{api.RekeyRewrap, "GRR+", "GRR", api.ByNothingKnown, []string{rebuild, giveUp}},
		{api.RekeyRefill, "GGG", "DDD", api.ByShares, nil},
		{api.RekeyRefill, "GRR", "GRR+", api.ByRebuild, []string{rebuild}},
		{api.RekeyRefill, "GRR+", "GRR+", api.ByReshare, []string{reshare}},
		{api.RekeyRefill, "GRR", "GRR", api.ByNothingKnown, []string{reshare, rebuild, giveUp}},
		{api.RekeyRetire, "GRR", "GRR+", api.ByRebuild, []string{rebuild}},
	} {
		f := at(row.step, row.present, row.former)
		advised := slices.DeleteFunc([]string{reshare, rebuild, giveUp}, func(part string) bool { return !says(f.RecoveryAdvice(), part) })
		if f.RecoveryMethod() != row.way || !slices.Equal(advised, row.advises) {
			t.Errorf("%v: %s: %s", row, f.RecoveryMethod(), f.RecoveryAdvice())
		}
	}
}

func TestTheAdviceToRestoreNamesWhatItLeavesOut(t *testing.T) {
	for _, step := range []string{api.RekeyRefill, api.RekeyRetire} {
		f := at(step, "GRR", "GRR+")
		f.Keys = append(f.Keys, safety.KeyGroup{VersionClass: fsm.VersionClass{State: fsm.Enabled, KCV: newKCV}, Count: 4})
		if !says(f.RecoveryAdvice(), "leaves out 4 key versions") {
			t.Errorf("%s: %s", step, f.RecoveryAdvice())
		}
	}
}

// Before the rewrap, files of the new DKEK fill no device with all keys, but they save those that were made under it.
func TestFilesOfTheNewDKEKSaveTheNewKeys(t *testing.T) {
	f := at(api.RekeyRewrap, "GRR+", "GRR")
	if says(f.RecoveryAdvice(), "files of the new DKEK") {
		t.Errorf("without such keys: %s", f.RecoveryAdvice())
	}
	f.Keys = append(f.Keys, safety.KeyGroup{VersionClass: fsm.VersionClass{State: fsm.Enabled, KCV: newKCV}, Count: 4})
	if !says(f.RecoveryAdvice(), "restores only the 4 key versions") {
		t.Error(f.RecoveryAdvice())
	}
}

func TestFilesAndBackupAreCheckedAsAPair(t *testing.T) {
	before, between := safety.Backup{Known: true, UnderFormer: true}, safety.Backup{Known: true, UnderFormer: true, UnderCurrent: true}
	for _, row := range []struct {
		step, present string
		backup        safety.Backup
		opens         dkek.KCV
		warning       string
	}{
		{api.RekeyRewrap, "GGG+", before, oldKCV, "rewrap the keys"},
		{api.RekeyRefill, "GGG+", before, oldKCV, "make a backup now"},
		{api.RekeyRefill, "GGG+", safety.Backup{}, dkek.KCV{}, "make a backup now"},
		{api.RekeyRefill, "GGG+", between, newKCV, ""},
		{api.RekeyRefill, "GGG", between, oldKCV, "Keep the files of the former DKEK"},
		{api.RekeyRetire, "GGG", safety.Backup{Known: true, UnderCurrent: true}, dkek.KCV{}, "no escrow"},
	} {
		f := at(row.step, row.present, "GGG+")
		f.Backup = row.backup
		if opens, _ := f.BackupRecoveryKCV(); opens != row.opens || !says(f.FilesWarning(), row.warning) {
			t.Errorf("%v: %v, %q", row, opens, f.FilesWarning())
		}
	}
}

// Member c is removed.
func TestRemoval(t *testing.T) {
	for _, row := range []struct {
		step, present, former string
		refused, acceptable   bool
	}{
		{api.RekeyDeal, "GGA", "", false, false},
		{api.RekeyDeal, "GGD", "", false, false},
		{api.RekeyDeal, "GD", "", false, false},
		{api.RekeyDeal, "GDG", "", true, true},
		{api.RekeyDeal, "GDA", "", true, true},
		{api.RekeyDeal, "GAA", "", true, true},
		{api.RekeyDeal, "GDD+", "", true, true},
		{api.RekeyDeal, "GRG", "", true, false},
		{api.RekeyRewrap, "GGA", "GDA", true, true},
		{api.RekeyRewrap, "GG", "GRG", true, false},
		{api.RekeyRefill, "GGA", "GDA", false, false},
	} {
		if loss := at(row.step, row.present, row.former).RemovalLoss(c); (loss != nil) != row.refused || loss != nil && loss.Acceptable != row.acceptable {
			t.Errorf("%v: %+v", row, loss)
		}
	}
	f := at(api.RekeyDeal, "GD", "")
	if f.Devices = f.Devices[2:]; f.RemovalLoss(c) == nil {
		t.Error("the last device is removed, and no other can be filled")
	}
}

// The card of a is erased, and only that of b could serve the key.
func TestOutage(t *testing.T) {
	for name, row := range map[string]struct {
		change      func(*safety.Device)
		outage, now bool
	}{
		"working":        {func(*safety.Device) {}, false, false},
		"refilled":       {func(d *safety.Device) { d.KCV = newKCV }, false, false},
		"full":           {func(d *safety.Device) { d.Loaded = api.Restored{Total: 1, Full: true} }, false, false},
		"approved later": {func(d *safety.Device) { d.Refill = 6 }, false, false},
		"approved first": {func(d *safety.Device) { d.Refill = 4 }, false, true},
		"loading":        {func(d *safety.Device) { d.Loaded.Total = 1 }, false, true},
		"failing":        {func(d *safety.Device) { d.Loaded.Failed = 1 }, true, true},
		"silent":         {func(d *safety.Device) { d.Responsive = false }, true, true},
		"full disk":      {func(d *safety.Device) { d.LogUnwritable = true }, true, true},
		"gone":           {func(d *safety.Device) { d.State = "gone" }, true, true},
		"unknown state":  {func(d *safety.Device) { d.State = "overheated" }, true, true},
		"another DKEK":   {func(d *safety.Device) { d.KCV = dkek.KCV{3} }, true, true},
		"another type":   {func(d *safety.Device) { d.Types = nil }, true, true},
	} {
		f := at(api.RekeyRefill, "GGG", "GGG").Without(c)
		f.Devices[0].Refill = 5
		if row.change(&f.Devices[1]); (f.DescribeRefillOutage(a) != "") != row.outage || (f.DescribeOutageNow(a) != "") != row.now {
			t.Errorf("%s: %q, %q", name, f.DescribeRefillOutage(a), f.DescribeOutageNow(a))
		}
	}
	if (safety.Facts{Hosted: true}).OutageAcceptable() {
		t.Error("an outage is accepted on a host's log")
	}
}

func TestWarnings(t *testing.T) {
	blank := at(api.RekeyRefill, "GGG", "GGG")
	blank.Devices[1].State, blank.Devices[1].KCV = string(hsm.Blank), dkek.KCV{}
	backedUp := at(api.RekeyRefill, "GGG+", "GGG+")
	backedUp.Backup = safety.Backup{Known: true, UnderCurrent: true}
	refill := fsm.CeremonyRequest{Kind: fsm.CeremonyProvision}
	for want, row := range map[string]struct {
		facts safety.Facts
		open  fsm.CeremonyRequest
	}{
		"":                          {backedUp, refill},
		"make a backup now":         {at(api.RekeyRefill, "GGG+", "GGG+"), refill},
		"nodectl dkek escrow first": {at(api.RekeyRefill, "GGG", "GGG+"), refill},
		"device of b has no DKEK":   {blank, refill},
		"no known backup can be":    {at(api.RekeyRefill, "GGG", "GGG+"), fsm.CeremonyRequest{Kind: fsm.CeremonyEscrow}},
		"this reshare cannot use":   {at(api.RekeyRefill, "GRR", "GRR+"), fsm.CeremonyRequest{Kind: fsm.CeremonyReshare, Files: []int{2}}},
		"could be provisioned: 1":   {at(api.RekeyDeal, "GDA", ""), fsm.CeremonyRequest{Permit: &fsm.Permit{Remove: &fsm.RemoveTerms{Node: c}}}},
		"no other device could serve": {at(api.RekeyDeal, "GGG", "").Without(b, c),
			fsm.CeremonyRequest{Permit: &fsm.Permit{Device: &fsm.DeviceTerms{Node: a, Act: fsm.ActWipe}}}},
	} {
		if got := strings.Join(row.facts.CeremonyWarnings(&row.open, []dkek.NodeID{a}), "\n"); !says(got, want) {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

// A backup from the refill of one rekey can be restored after the deal of the next.
func TestThreeDKEKsCanWrapKeys(t *testing.T) {
	f, retired := at(api.RekeyRewrap, "GGG", "GGG"), dkek.KCV{3}
	f.Keys[0].FormerKCV = retired
	if got := f.WrappingKCVs(); len(got) != 3 || !slices.Contains(got, retired) {
		t.Errorf("got %v", got)
	}
}

func TestShareLossNamesTheRemainingHolders(t *testing.T) {
	for shares, want := range map[string]string{
		"GDD": ": 1 share is left (a), but 2 are needed",
		"DDR": ": no share is left, but 2 are needed",
	} {
		if got := at(api.RekeyDeal, shares, "").DescribeShareLoss(); !says(got, want) {
			t.Errorf("with the shares %s: got %q, want %q", shares, got, want)
		}
	}
}
