package fsm_test

import (
	"fmt"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
)

func (p person) named() string { return p.name + ":" + p.fingerprint().String() }

// recordsOf returns the records that a function causes.
func (l *lab) recordsOf(do func()) []*fsm.AuditRecord {
	head, _ := l.machine.State().AuditHead()
	do()
	return slices.Collect(l.machine.State().Audit(head + 1))
}

// valuesOf returns the facts with a name in those records that have an action, or continue one that has it.
func valuesOf(records []*fsm.AuditRecord, action, name string) (values []string) {
	for _, r := range records {
		_, facts := subject.Parse(r.Detail)
		for _, f := range facts {
			if f.Name == name && (r.Action == action || subject.Value(r.Detail, subject.ContinuedAction) == strings.ReplaceAll(action, " ", ".")) {
				values = append(values, f.Value)
			}
		}
	}
	return values
}

// Each record of the story, which uses every kind of command, has the facts that the manual's table has in bold.
func TestEveryRecordHasItsSubject(t *testing.T) {
	page, err := os.ReadFile("../docs/reference/audit-records.md")
	if err != nil {
		t.Fatal(err)
	}
	required := map[string][]string{}
	for _, row := range regexp.MustCompile("(?m)^\\| (`.*?) \\| (.*\\*\\*.*) \\|$").FindAllStringSubmatch(string(page), -1) {
		for action := range strings.SplitSeq(strings.NewReplacer("`", "", ".", " ").Replace(row[1]), ", ") {
			for _, name := range regexp.MustCompile("\\*\\*`(\\w+)`\\*\\*").FindAllStringSubmatch(row[2], -1) {
				required[action] = append(required[action], name[1])
			}
		}
	}
	records, version := slices.Collect(story(t).machine.State().Audit(0)), 1
	for _, r := range records {
		if r.Action == "version raise" {
			version++
		}
		_, facts := subject.Parse(r.Detail)
		if version < 8 {
			if facts != nil {
				t.Errorf("%s has facts at command version %d", r.Action, version)
			}
			continue
		}
		if required[r.Action] == nil {
			t.Errorf("docs/reference/audit-records.md names no subject of %s", r.Action)
		}
		for _, name := range append([]string{subject.ActorName, subject.NodeName}, required[r.Action]...) {
			if subject.Value(r.Detail, name) == "" {
				t.Errorf("%s lacks %s: %q", r.Action, name, r.Detail)
			}
		}
		for _, f := range facts {
			if !strings.Contains(string(page), "`"+strings.TrimPrefix(f.Name, "former_")+"`") || strings.HasPrefix(f.Value, ":") {
				t.Errorf("%s: %s=%s is not in the manual, or lacks a name", r.Action, f.Name, f.Value)
			}
		}
	}
}

func TestRecordsOfACeremonySayWhatItIsAbout(t *testing.T) {
	l := ready(t, 1)
	a, carol := l.nodes[0], newPerson("carol")
	l.createKey("release")
	l.signedBy(l.ruleChange("release", 1, l.bob), l.alice)
	use := l.useOf("release", fsm.ActionSign, 0, digestOf(1))
	use.Reason = "REL-812"
	govern := l.open(fsm.CeremonyOperatorChange, a)
	govern.Purpose, govern.Reason = fsm.RequesterPurpose("alice"), "STAFF"
	govern.Proposal = &fsm.Proposal{Operators: operators(l.bob, carol), Approvals: 2, Policy: fsm.Policy{DeleteWait: 5}}
	records := l.recordsOf(func() {
		l.signedBy(use)
		l.must(l.bob, a, &fsm.CeremonyDeny{Ceremony: use.Ceremony, Denial: l.approval(use, l.bob, fsm.DomainDeny), Reason: "no key=other"})
	})
	change := l.recordsOf(func() {
		l.signedBy(govern)
		l.must(l.alice, a, &fsm.CeremonyApprove{Ceremony: govern.Ceremony, Approval: l.approval(govern, l.alice, fsm.DomainApproval)})
	})
	l.createKey("old")
	deletion := l.recordsOf(func() { l.must(carol, a, &fsm.KeyReasoned{Reason: "unused", Delete: &fsm.KeyDelete{Name: "old"}}) })
	for _, want := range []struct {
		records             []*fsm.AuditRecord
		action, name, value string
	}{
		{records, "ceremony open", "can_approve", l.bob.named()},
		{records, "ceremony open", "asker", l.alice.named()},
		{records, "ceremony close", "key", "release"},
		{records, "ceremony close", "digest", strings.Repeat("01", 32)},
		{records, "ceremony close", "reason", "REL-812"},
		{records, "ceremony close", "denial_reason", "no key=other"},
		{change, "ceremony approve", "operator_added", carol.named()},
		{change, "ceremony close", "operator_removed", l.alice.named()},
		{change, "ceremony close", "actor_name", "alice"}, // who is no operator by then
		{change, "operator add", "reason", "STAFF"},
		{change, "operator remove", "asker", l.alice.named()},
		{change, "policy change", "delete_wait_ms", "5"},
		{change, "policy change", "former_approvals", "1"},
		{change, "policy change", "copies", ""},
		{deletion, "key delete", "reason", "unused"},
		{deletion, "key delete", "wait_ms", "5"},
	} {
		if got := strings.Join(valuesOf(want.records, want.action, want.name), " "); got != want.value {
			t.Errorf("%s has %s=%q, want %q", want.action, want.name, got, want.value)
		}
	}
}

// A setting without a fact could be changed unnoticed. Rebuilding has one only in a rebuild, since the records
// of other clusters must stay as released: see TestARebuildOnlyImports.
// The same holds for RequireAudit: see TestRequiredAuditingEndsOnlyExplicitly.
func TestEverySettingOfThePolicyIsRecorded(t *testing.T) {
	if facts, fields := fsm.PolicyFacts(), reflect.TypeFor[fsm.Policy]().NumField(); facts+2 != fields {
		t.Errorf("%d facts for %d settings", facts, fields)
	}
}

func TestLongSubjectsAreWholeAndBounded(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("k")
	l.signedBy(l.ruleChange("k", 1, l.bob), l.alice)
	for i, sign := range []string{"a", "<", `"`, "ä"} {
		long := func(size int) string { return strings.Repeat(sign, size/len(sign)) }
		client := &fsm.ClientAdd{Name: fmt.Sprint("c", i), Fingerprint: newPerson(sign).fingerprint(), Role: fsm.RoleUser, Verbs: fsm.Sign}
		labels := &fsm.KeyLabels{Name: "k"}
		var prefixes, pairs []string
		for n := range fsm.MaxClientPrefixes {
			client.Prefixes = append(client.Prefixes, fmt.Sprintf("%0*d", fsm.MaxKeyNameLen, n))
			labels.Labels = append(labels.Labels, fsm.Label{Key: fmt.Sprintf("k%02d", n), Value: long(fsm.MaxLabelValueLen)})
			prefixes, pairs = append(prefixes, client.Prefixes[n]+"*"), append(pairs, labels.Labels[n].Key+"="+labels.Labels[n].Value)
		}
		use := l.useOf("k", fsm.ActionSign, 0, digestOf(1))
		use.Purpose, use.Reason = long(fsm.MaxShortTextLen), long(fsm.MaxReasonLen)
		records := l.recordsOf(func() {
			l.must(l.alice, a, client)
			l.must(l.alice, a, labels)
			l.signedBy(use)
			l.must(l.bob, a, &fsm.CeremonyDeny{Ceremony: use.Ceremony, Denial: l.approval(use, l.bob, fsm.DomainDeny), Reason: use.Reason})
		})
		if !slices.Equal(valuesOf(records, "client add", "prefix"), prefixes) || !slices.Equal(valuesOf(records, "key labels", "label"), pairs) ||
			!slices.Contains(valuesOf(records, "ceremony close", "reason"), use.Reason) ||
			!slices.Contains(valuesOf(records, "ceremony close", "denial_reason"), use.Reason) {
			t.Errorf("%s: a prefix, a label or a reason is missing", sign)
		}
		for n, r := range records {
			record := auditlog.FromChange(cluster, r)
			if line := record.MarshalLine(); len(line) > 8<<10-256 || len(r.Detail) > fsm.MaxAuditDetailLen {
				t.Errorf("%s: %s has %d bytes, and its detail %d", sign, r.Action, len(line), len(r.Detail))
			}
			if goesOn := n+1 < len(records) && records[n+1].Action == "audit more"; goesOn != (subject.Value(r.Detail, "more") != "") {
				t.Errorf("%s: record %d does not say whether it goes on", sign, r.Seq)
			}
		}
	}
}
