package auditlog

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf16"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// changes continues a chain by one record for each action. Records from the first "ceremony close" up to a
// restore have one index, as those of one command have.
func changes(before []Record, detail string, actions ...string) []Record {
	all := slices.Clone(before)
	index := uint64(100 + len(all))
	for _, action := range actions {
		r := &fsm.AuditRecord{Seq: uint64(len(all) + 1), Index: index, Time: 1e12 + int64(len(all)), Action: action, Target: "app/k", Detail: detail}
		if len(all) > 0 {
			r.Previous, _ = ParseHash(all[len(all)-1].Hash)
		}
		if r.Hash = r.Digest(); action != "ceremony close" {
			index++
		}
		all = append(all, FromChange(dkek.ClusterID{1}, r))
	}
	return all
}

func creates(n int) []string { return slices.Repeat([]string{"key create"}, n) }

// run returns the records of a run with some uses. former is the run before it, or nil.
func run(former []Record, uses int, stops bool) (all []Record) {
	start := Record{Action: ActionStart, Target: "a", Run: 1e12, Previous: dkek.Hash{}.String()}
	if len(former) > 0 {
		last := former[len(former)-1]
		if start.Run, start.Follows = last.Run+1000, last.Run; last.Action == ActionStop {
			start.Previous = last.Hash
		}
	}
	all = append([]Record{start}, slices.Repeat([]Record{{Action: "key.sign", Target: "k@1", Caller: "client", Name: "bob", Outcome: "ok"}}, uses)...)
	if stops {
		all = append(all, Record{Action: ActionStop, Target: "a"})
	}
	for i := range all {
		r := &all[i]
		r.Format, r.Kind, r.Cluster, r.Node, r.Run, r.Seq, r.At = Format, KindUse, dkek.ClusterID{1}.String(),
			dkek.NodeID{2}.String(), start.Run, uint64(i+1), FormatTime(time.UnixMilli(1e12))
		if i > 0 {
			r.Previous = all[i-1].Hash
		}
		r.Hash = r.UseDigest().String()
	}
	return all
}

func text(parts ...[]Record) string {
	var b strings.Builder
	for _, r := range slices.Concat(parts...) {
		fmt.Fprintf(&b, "%s\n", r.MarshalLine())
	}
	return b.String()
}

func verify(t *testing.T, wanted Expectations, files ...string) Report {
	t.Helper()
	var v Verifier
	for i, content := range files {
		if err := v.Read(string(rune('a'+i)), strings.NewReader(content)); err != nil {
			t.Fatal(err)
		}
	}
	return v.Report(wanted)
}

func head(r Record) Expectations {
	hash, _ := ParseHash(r.Hash)
	return Expectations{Heads: []dkek.Hash{hash}}
}

func TestProblemsAreNamed(t *testing.T) {
	c := changes(nil, "", creates(9)...)
	forged := changes(c[:4], "forged", creates(5)...)
	restored := changes(c[:4], "", "ceremony follow", "ceremony close", fsm.AuditActionRestore, "key create")
	merged := changes(c[:4], "", "ceremony close", "cluster merge", fsm.AuditActionRestore)
	first := run(nil, 3, true)
	second := run(first, 2, false)
	third := run(second, 1, false)
	edit := func(r Record, old, with string) string { return strings.Replace(text([]Record{r}), old, with, 1) }
	for name, try := range map[string]struct {
		file          string
		wanted        Expectations
		problem, note string
	}{
		"intact":              {file: text(c, first), wanted: Expectations{FromStart: true}, note: "changes that no trusted hash covers"},
		"gap":                 {file: text(c[:3], c[6:]), problem: "records 4 to 6 are missing between a:3 and a:4"},
		"gap in uses":         {file: text(first[:2], first[3:]), problem: "key operations on a, run started at 2001-09-09T01:46:40.000Z: record 3 is missing"},
		"changed":             {file: text(c[:2]) + edit(c[2], "app/k", "app/x") + text(c[3:]), problem: "a:3: record 3 was changed"},
		"changed duplicate":   {file: text(c) + edit(c[2], "app/k", "app/x"), problem: "a:10: record 3 was changed"},
		"changed use":         {file: text(first[:1]) + edit(first[1], "bob", "eve") + text(first[2:]), problem: "a:2: record 2 was changed"},
		"field twice":         {file: edit(c[0], `"target"`, `"target":"x","target"`), problem: "field target is repeated"},
		"field in capitals":   {file: edit(c[0], `"target"`, `"target":"x","Target"`), problem: "field target is repeated"},
		"field without hash":  {file: edit(c[0], `"target"`, `"name":"eve","target"`), problem: "fields that belong to a key operation"},
		"finer time":          {file: edit(c[0], `.000Z`, `.0001Z`), problem: "the timestamp is malformed"},
		"one rewritten":       {file: text(c[:4], forged[4:5], c[5:]), problem: "record 6 at a:6 does not link to record 5 at a:5"},
		"sinks differ":        {file: text(c, forged[:5]), problem: "two different records have the number 5"},
		"all rewritten":       {file: text(forged), note: "rewritten undetected"},
		"rewritten, anchored": {file: text(forged), wanted: head(c[8]), problem: "no record has the hash " + c[8].Hash},
		"cut off, anchored":   {file: text(c[:8]), wanted: head(c[8]), problem: "the log was truncated"},
		"later beginning":     {file: text(c[2:]), note: "the files begin with record 3"},
		"beginning wanted":    {file: text(c[2:]), wanted: Expectations{FromStart: true}, problem: "records 1 to 2 are missing before a:1"},
		"restore":             {file: text(c, restored), note: "undid 5 records, starting with record 5 at a:5"},
		"merge and restore":   {file: text(c, merged), note: "undid 5 records, starting with record 5 at a:5"},
		"restore comes late":  {file: text(c, changes(c[:4], "forged", "key create", fsm.AuditActionRestore)), problem: "records have the number 5"},
		"crash":               {file: text(first, second, third), note: "nothing proves that record 3 was the last"},
		"end of a run":        {file: text(first[:3], second), problem: "the last records are missing"},
		"start of a run":      {file: text(first, second[1:]), problem: "record 1 is missing"},
		"whole run":           {file: text(first, third), problem: "all records of the node's run started at 2001-09-09T01:46:41.000Z are missing"},
		"torn and repeated":   {file: text(c[:2]) + text(c[2:3])[:90] + "\n" + text(c[2:]), note: "a:3 has an incomplete record"},
		"torn":                {file: text(c[:2]) + text(c[2:3])[:90] + "\n" + text(c[3:]), problem: "record 3 is missing"},
	} {
		r := verify(t, try.wanted, try.file)
		if want := min(len(try.problem), 1); r.ProblemCount != want || !strings.Contains(strings.Join(r.Problems, "\n"), try.problem) {
			t.Errorf("%s: problems %q, want %q", name, r.Problems, try.problem)
		}
		if !strings.Contains(strings.Join(r.Notes, "\n"), try.note) {
			t.Errorf("%s: notes %q, want %q", name, r.Notes, try.note)
		}
	}
}

// A head proves the records before it, and none that a restore has put in their place.
func TestAnchors(t *testing.T) {
	c := changes(nil, "", creates(9)...)
	restored := changes(c[:4], "", fsm.AuditActionRestore, "key create")
	for _, try := range []struct {
		file           string
		head           Record
		anchored, last uint64
	}{{text(c), c[8], 9, 9}, {text(c), c[5], 6, 9}, {text(c, restored), restored[5], 6, 6}, {text(c, restored), c[8], 0, 6}} {
		r := verify(t, head(try.head), try.file)
		open := strings.Contains(strings.Join(r.Notes, "\n"), "no trusted hash covers")
		if got := r.Chains[0]; r.ProblemCount != 0 || got.Anchored != try.anchored || got.Last != try.last || open != (try.anchored < try.last) {
			t.Errorf("want %d of %d: %+v", try.anchored, try.last, r)
		}
	}
}

func TestFilesAsTheyAreSaved(t *testing.T) {
	c := changes(nil, "\"},{\"audit\":\"keycustodian/1\"\n<13> ü \u2028 \U0001F511 \x7f {", creates(6)...)
	plain := text(c)
	if i := strings.IndexFunc(strings.ReplaceAll(plain, "\n", ""), func(r rune) bool { return r < ' ' || r > '~' }); i >= 0 || strings.Count(plain, "\n") != 6 {
		t.Errorf("a user's text is not escaped: %q", plain)
	}
	each := func(change func(line string) string) (all string) {
		for line := range strings.Lines(plain) {
			all += change(strings.TrimSpace(line)) + "\n"
		}
		return all
	}
	fields := func(change func(map[string]any)) string {
		return each(func(line string) string {
			var object map[string]any
			json.Unmarshal([]byte(line), &object)
			change(object)
			content, _ := json.Marshal(object)
			return string(content)
		})
	}
	var packed, wide bytes.Buffer
	w := gzip.NewWriter(&packed)
	w.Write([]byte(plain))
	w.Close()
	binary.Write(&wide, binary.LittleEndian, utf16.Encode([]rune("\ufeff"+plain)))
	own := strings.SplitAfter(fields(func(o map[string]any) { delete(o, "audit"); delete(o, "kind"); delete(o, "cluster") }), "\n")
	for name, files := range map[string][]string{
		"Windows":         {"\ufeff" + strings.TrimSpace(strings.ReplaceAll(plain, "\n", "\r\n"))},
		"UTF-16":          {wide.String()},
		"gzip":            {packed.String()},
		"syslog":          {each(func(line string) string { return "sshd[1]: {x}\nMay  1 10:00:00 a keycustodian-audit[7]: " + line })},
		"fields added":    {fields(func(o map[string]any) { o["host"] = map[string]int{"seq": 1} })},
		"wrapped":         {each(func(line string) string { return `{"event":` + line + `}` })},
		"no line ends":    {strings.ReplaceAll(plain, "\n", "")},
		"long other line": {strings.Repeat("x", 3*maxLine) + "\n" + plain},
		"rotated":         {text(c[3:]), "", text(c[:4]), text(c[1:2])},
		"own files":       {strings.Join(own[:3], ""), text(c[3:])},
	} {
		r := verify(t, head(c[5]), files...)
		if r.ProblemCount != 0 || len(r.Notes) != 1 || !strings.Contains(r.Notes[0], "no record of a key operation") ||
			len(r.Chains) != 1 || r.Chains[0].First != 1 || r.Chains[0].Anchored != 6 {
			t.Errorf("%s: %+v", name, r)
		}
	}
	if err := new(Verifier).Read("a", bytes.NewReader(packed.Bytes()[:packed.Len()-20])); err == nil {
		t.Error("a compressed file that is cut off is accepted")
	}
}

// The hash of a use is as docs/reference/audit-records.md says, and covers each field.
func TestHashOfAUse(t *testing.T) {
	r := Record{
		Cluster: "a", Node: "b", Run: 3, Seq: 4, At: "e", Action: "f", Target: "g", Detail: "h", Actor: "i", Caller: "j",
		Name: "k", Via: "l", Device: "m", Outcome: "n", Follows: 5, Previous: "p",
	}
	content := "keycustodian v1 use\x00"
	for _, field := range "ab34efghijklmn5p" {
		content += "\x00\x00\x00\x01" + string(field)
	}
	if r.UseDigest() != sha256.Sum256([]byte(content)) {
		t.Error("the hash is another one")
	}
}

// No file makes the check fail, and a record that counts as unchanged can be written and read again.
func FuzzVerify(f *testing.F) {
	c := changes(nil, "ü", creates(3)...)
	f.Add([]byte(text(c, changes(c[:1], "", fsm.AuditActionRestore), run(run(nil, 1, true), 1, false))))
	f.Add([]byte("\xff\xfe{\x00"))
	f.Fuzz(func(t *testing.T, content []byte) {
		var v Verifier
		_ = v.Read("a", bytes.NewReader(content))
		v.Report(head(c[1]))
		for found := range ParseLine(content) {
			if found.Format = Format; found.Err != nil {
				continue
			}
			if again := slices.Collect(ParseLine(found.MarshalLine())); len(again) != 1 || again[0] != found {
				t.Errorf("%+v is read as %+v", found, again)
			}
		}
	})
}

func TestAFileThatWasNotReadIsNamed(t *testing.T) {
	gzipped := func(content string) string {
		var b bytes.Buffer
		w := gzip.NewWriter(&b)
		w.Write([]byte(content))
		w.Close()
		return b.String()
	}
	records := text(changes(nil, "", creates(3)...))
	padding := strings.Repeat("\x00", 100)
	for _, content := range []string{
		"a.log" + padding + records + padding + "b.log.gz" + padding + gzipped(records) + padding, // as in a tar file
		"\xfd7zXZ\x00", "\x28\xb5\x2f\xfd\x04\x58" + records, gzipped(gzipped(records)), "\x04\x22\x4d\x18\xa7\x01",
	} {
		if r := verify(t, Expectations{}, records, content); r.ProblemCount != 1 || !strings.Contains(r.Problems[0], "not text") {
			t.Errorf("%.8q: %q", content, r.Problems)
		}
	}
	if r := verify(t, Expectations{}, records+"J\xc3"+padding+"\n"); r.ProblemCount != 0 {
		t.Errorf("zeros after a crash: %q", r.Problems)
	}
	for _, content := range []string{"sshd: J\xf6rg logged in\n", strings.Repeat("\x00", 100)} {
		r := verify(t, Expectations{}, records, content, "")
		if r.ProblemCount != 0 || strings.Count(strings.Join(r.Notes, "\n"), "has no audit record") != 1 {
			t.Errorf("%q: %+v", content, r)
		}
	}
}

func TestARestoreFollowsOneWhoseClockWasAhead(t *testing.T) {
	ahead := &fsm.AuditRecord{Seq: 1, Index: 1, Time: 3e12, Action: fsm.AuditActionRestore, Target: "lab"}
	ahead.Hash = ahead.Digest()
	all := changes([]Record{FromChange(dkek.ClusterID{1}, ahead)}, "", "key create", fsm.AuditActionRestore, "key create")
	if r := verify(t, head(all[3]), text(all)); r.ProblemCount != 0 || r.Chains[0].Last != 4 {
		t.Errorf("want a chain that ends at record 4: %+v", r)
	}
}
