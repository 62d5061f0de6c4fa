package auditlog

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// maxListed is how many problems, and how many notes, a report lists.
const maxListed = 100

// Verifier collects the records of files, in any order, and checks their chains. It keeps about 100
// bytes of each record. The zero value is ready for use.
type Verifier struct {
	files  []string
	chains map[chainName]*chain
	report Report
}

// Expectations is what is known from elsewhere than the files.
type Expectations struct {
	// Heads are hashes of records that the files must have.
	Heads []dkek.Hash
	// FromStart demands that each chain begins with its record 1.
	FromStart bool
}

// Report is the result of a check. The files are intact if ProblemCount is 0 and there are Chains.
type Report struct {
	Chains []Chain `json:"chains"`
	// Problems are the first of ProblemCount: changed records in the order of the files, then gaps
	// in the order of the chains.
	Problems     []string `json:"problems"`
	ProblemCount int      `json:"problem_count"`
	// Notes say what the files cannot prove, and what is unusual but no problem.
	Notes      []string `json:"notes"`
	Duplicates int      `json:"duplicates"`
	OtherLines int      `json:"other_lines"` // without a record
}

// Chain describes the records of one chain that the files have.
type Chain struct {
	Kind    string `json:"kind"`
	Cluster string `json:"cluster,omitempty"`
	Node    string `json:"node,omitempty"` // ID; this and the next two are for uses
	Name    string `json:"name,omitempty"` // of the node, if the files have its start or stop
	Run     uint64 `json:"run,omitempty"`
	First   uint64 `json:"first"`
	Last    uint64 `json:"last"`
	Head    string `json:"head"` // the hash of record Last
	// Anchored is the last record that one of Expectations.Heads proves; 0 is none.
	Anchored uint64 `json:"anchored"`
}

func (r *Report) problem(format string, args ...any) {
	if r.ProblemCount++; len(r.Problems) < maxListed {
		r.Problems = append(r.Problems, fmt.Sprintf(format, args...))
	}
}

func (r *Report) note(format string, args ...any) {
	switch {
	case len(r.Notes) < maxListed:
		r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
	case len(r.Notes) == maxListed:
		r.Notes = append(r.Notes, "there are more notes: check fewer files at a time")
	}
}

// Read takes the records of one file. name is for the report.
func (v *Verifier) Read(name string, file io.Reader) error {
	v.files = append(v.files, name)
	return eachLine(file, func(number int, line []byte) {
		at, records := place{int32(len(v.files) - 1), uint32(number)}, 0
		for found := range ParseLine(line) {
			records++
			v.add(&found, at)
		}
		if records > 0 {
			return
		}
		v.report.OtherLines++
		if bytes.Contains(line, []byte(`"`+Format+`"`)) {
			v.report.note("%s has an incomplete record, as a crash or a full disk leaves it: it is ignored", v.where(at))
		}
	})
}

// place is a line of a file.
type place struct {
	file int32
	line uint32
}

func (v *Verifier) where(at place) string { return fmt.Sprintf("%s:%d", v.files[at.file], at.line) }

func (v *Verifier) add(found *ParsedRecord, at place) {
	name := chainName{cluster: found.Cluster, kind: found.Kind}
	if found.Kind == KindUse {
		name.node, name.run = found.Node, found.Run
	}
	if found.Err != nil {
		v.report.problem("%s: record %d was changed: %v", v.where(at), found.Seq, found.Err)
	}
	l, ok := linkOf(found, at)
	if !ok {
		return
	}
	if v.chains == nil {
		v.chains = map[chainName]*chain{}
	}
	c := v.chains[name]
	if c == nil {
		c = &chain{chainName: name}
		v.chains[name] = c
	}
	c.add(&found.Record, l) // a changed record keeps its place, so that it is not reported as a gap too
}

// Report checks what was read. Call it once.
func (v *Verifier) Report(wanted Expectations) Report {
	r := &v.report
	r.Chains = []Chain{}
	v.nameOwnFiles()
	chains := slices.SortedFunc(maps.Values(v.chains), func(a, b *chain) int {
		return cmp.Or(cmp.Compare(a.cluster, b.cluster), cmp.Compare(a.kind, b.kind), cmp.Compare(a.node, b.node), cmp.Compare(a.run, b.run))
	})
	missing := slices.Clone(wanted.Heads)
	for i, c := range chains {
		r.Duplicates += c.sort()
		var former *chain
		if i > 0 && c.kind == KindUse && chains[i-1].kind == KindUse && chains[i-1].cluster == c.cluster && chains[i-1].node == c.node {
			former = chains[i-1]
			c.name = cmp.Or(c.name, former.name)
		}
		v.checkBeginning(c, former, wanted.FromStart)
		v.checkLinks(c)
		r.Chains = append(r.Chains, v.checkEnd(c, wanted.Heads))
		missing = slices.DeleteFunc(missing, c.has)
	}
	for _, head := range missing {
		r.problem("no record has the hash %s: the end is cut off, records were rewritten, or a file is missing", head)
	}
	v.noteEnds()
	r.Problems, r.Notes = append([]string{}, r.Problems...), append([]string{}, r.Notes...)
	return *r
}

// nameOwnFiles adds the lines of a node's own audit files, which name no cluster, to the changes of
// the only cluster that other lines name.
func (v *Verifier) nameOwnFiles() {
	unnamed := v.chains[chainName{kind: KindChange}]
	var named []*chain
	for _, c := range v.chains {
		if c.kind == KindChange && c != unnamed {
			named = append(named, c)
		}
	}
	if unnamed != nil && len(named) == 1 {
		named[0].links = append(named[0].links, unnamed.links...)
		delete(v.chains, unnamed.chainName)
	}
}

// checkBeginning checks how a chain begins. former is the same node's run before it in the files, or nil.
func (v *Verifier) checkBeginning(c, former *chain, fromStart bool) {
	r, first := &v.report, c.links[0]
	switch {
	case first.seq > 1 && (fromStart || former != nil):
		r.problem("%s: %s missing before %s", c, records(1, first.seq-1), v.where(first.place))
	case first.seq > 1:
		r.note("%s: the files begin with record %d, and say nothing about earlier ones", c, first.seq)
	case c.follows == 0:
	case former == nil && !fromStart:
		r.note("%s: the node ran before, and the files say nothing about that", c)
	case former == nil || former.run < c.follows:
		r.problem("%s: all records of the node's run of %s are missing before %s", c, runTime(c.follows), v.where(first.place))
	case first.previous == dkek.Hash{} || former.run > c.follows:
		r.note("%s: the node did not stop in order, so nothing proves that record %d was the last", former, former.last().seq)
	case first.previous != former.last().hash:
		r.problem("%s: its end is missing or was rewritten: the next run does not continue record %d at %s",
			former, former.last().seq, v.where(former.last().place))
	}
}

// noteEnds says what no files can prove.
func (v *Verifier) noteEnds() {
	open := map[string]bool{}
	for _, c := range v.report.Chains {
		open[c.Kind] = open[c.Kind] || c.Anchored < c.Last
	}
	if _, some := open[KindUse]; !some {
		v.report.Notes = append(v.report.Notes, "the files have no record of uses, not even of a node's start: the file of a sink always has one")
	}
	if open[KindChange] {
		v.report.Notes = append(v.report.Notes, "not proven for changes after the last anchored one: "+
			"that no end is cut off, and that nobody rewrote records with new hashes. Anchor them with the head that nodectl audit -o json shows")
	}
	if open[KindUse] {
		v.report.Notes = append(v.report.Notes, "not proven for uses after the last anchored one: that no end is cut off, "+
			"and that nobody rewrote records with new hashes. Anchor them with a head from another sink, or check the files of two sinks together")
	}
}

func records(first, last uint64) string {
	if first == last {
		return fmt.Sprintf("record %d is", first)
	}
	return fmt.Sprintf("records %d to %d are", first, last)
}
