package auditlog

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// maxListed limits the number of problems, and separately the number of notes, that a report lists.
const maxListed = 100

// Verifier verifies the hash chains in a set of audit files. Call [Verifier.Read] for each file, in any order, and
// then [Verifier.Report]. A Verifier retains about 100 bytes for each record. The zero value is ready for use.
//
// Each record contains the hash of its predecessor. A cluster has one chain of changes, and each run of a node, from
// start to stop, has one chain of key uses. Anyone can recompute the hashes, so a chain is proven only up to its
// anchor: the last record whose hash the caller has from a trusted source.
type Verifier struct {
	files  []string
	chains map[chainID]*chain
	report Report
}

// Expectations holds what the caller knows independently of the files.
type Expectations struct {
	// Heads are trusted hashes of records that the files must contain.
	Heads []dkek.Hash
	// FromStart requires that each chain starts at record 1, and that no earlier run of a node is missing.
	FromStart bool
}

// Report is the result of a verification. The files are intact if ProblemCount is 0 and Chains is not empty.
type Report struct {
	Chains []Chain `json:"chains"`
	// Problems lists up to 100 of the ProblemCount problems: first the modified records in file order, then the gaps
	// and forks in chain order, and then the missing heads.
	Problems     []string `json:"problems"`
	ProblemCount int      `json:"problem_count"`
	// Notes describes what the files cannot prove, and findings that are unusual but harmless.
	Notes      []string `json:"notes"`
	Duplicates int      `json:"duplicates"`
	OtherLines int      `json:"other_lines"` // the number of non-blank lines without a record
}

// Chain summarises the records of one hash chain that were found in the files.
type Chain struct {
	Kind    string `json:"kind"`
	Cluster string `json:"cluster,omitempty"`
	Node    string `json:"node,omitempty"` // the node's ID; Node, Name and Run are set only for KindUse
	Name    string `json:"name,omitempty"` // the node's name, if the files contain its start or stop record
	Run     uint64 `json:"run,omitempty"`
	First   uint64 `json:"first"`
	Last    uint64 `json:"last"`
	Head    string `json:"head"` // the hash of record Last
	// Anchored is the sequence number of the last record that one of Expectations.Heads proves, or 0 if none does.
	Anchored uint64 `json:"anchored"`
}

func (r *Report) addProblem(format string, args ...any) {
	r.ProblemCount++
	if len(r.Problems) < maxListed {
		r.Problems = append(r.Problems, fmt.Sprintf(format, args...))
	}
}

func (r *Report) addNote(format string, args ...any) {
	switch {
	case len(r.Notes) < maxListed:
		r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
	case len(r.Notes) == maxListed:
		r.Notes = append(r.Notes, "further notes were omitted: to see them, check fewer files at a time")
	}
}

// Read adds the records in file to the verification. name identifies the file in the report. A file whose
// format is unsupported counts as a problem, because it may hide a modified record.
func (v *Verifier) Read(name string, file io.Reader) error {
	v.files = append(v.files, name)
	var hasRecords, hasOtherLines, hasBinary bool
	err := forEachLine(file, func(number int, line []byte) {
		// Compression can leave some records legible, so records alone do not show that the whole file was read.
		hasBinary = hasBinary || isBinary(line)
		pos, records := position{file: int32(len(v.files) - 1), line: uint32(number)}, 0
		for record := range ParseLine(line) {
			records++
			v.add(&record, pos)
		}
		if records > 0 {
			hasRecords = true
			return
		}
		v.report.OtherLines++
		hasOtherLines = true
		if bytes.Contains(line, []byte(`"`+Format+`"`)) {
			v.report.addNote("%s has an incomplete record, which was ignored; a crash or a full disk can cause this",
				v.location(pos))
		}
	})
	switch {
	case err != nil:
		return err
	case hasBinary && hasRecords:
		v.report.addProblem("%s is partly not text, so it was not checked in full: unpack it first", name)
	case hasBinary:
		v.report.addProblem("%s is not text, so it was not checked: decompress or decrypt it first", name)
	case hasOtherLines && !hasRecords:
		v.report.addNote("%s has no audit record, so all its lines were ignored", name)
	}
	return nil
}

// isBinary reports whether line resembles compressed or encrypted data. Text in a legacy encoding does not, and neither
// do the zeros that a crash can leave.
func isBinary(line []byte) bool {
	if utf8.Valid(line) {
		return false
	}
	hasZeros := bytes.Contains(line, make([]byte, 8))
	return slices.ContainsFunc(line, func(c byte) bool { return c < '\t' && (c != 0 || !hasZeros) })
}

// position identifies a line in one of the files.
type position struct {
	file int32 // an index into Verifier.files
	line uint32
}

func (v *Verifier) location(pos position) string {
	return fmt.Sprintf("%s:%d", v.files[pos.file], pos.line)
}

// add appends a record to its chain, and reports a problem if the record was modified.
func (v *Verifier) add(record *ParsedRecord, pos position) {
	id := chainID{cluster: record.Cluster, kind: record.Kind}
	if record.Kind == KindUse {
		id.node, id.run = record.Node, record.Run
	}
	if record.Err != nil {
		v.report.addProblem("%s: record %d was changed: %v", v.location(pos), record.Seq, record.Err)
	}
	l, ok := newLink(record, pos)
	if !ok {
		return
	}
	if v.chains == nil {
		v.chains = map[chainID]*chain{}
	}
	c := v.chains[id]
	if c == nil {
		c = &chain{chainID: id}
		v.chains[id] = c
	}
	c.add(&record.Record, l) // a modified record stays in its chain, so that it is not also reported as a gap
}

// Report verifies the chains of all records that have been read. It must be called only once.
func (v *Verifier) Report(expected Expectations) Report {
	r := &v.report
	r.Chains = []Chain{}
	v.mergeLocalChanges()
	chains := slices.SortedFunc(maps.Values(v.chains), func(a, b *chain) int {
		return cmp.Or(cmp.Compare(a.cluster, b.cluster), cmp.Compare(a.kind, b.kind),
			cmp.Compare(a.node, b.node), cmp.Compare(a.run, b.run))
	})
	missing := slices.Clone(expected.Heads)
	for i, c := range chains {
		r.Duplicates += c.sortAndDedup()
		var previous *chain
		if i > 0 && areRunsOfSameNode(c, chains[i-1]) {
			previous = chains[i-1]
			c.nodeName = cmp.Or(c.nodeName, previous.nodeName)
		}
		v.checkStart(c, previous, expected.FromStart)
		v.checkLinks(c)
		r.Chains = append(r.Chains, v.summariseChain(c, expected.Heads))
		missing = slices.DeleteFunc(missing, c.hasHash)
	}
	for _, head := range missing {
		r.addProblem("no record has the hash %s: the log was truncated, records were rewritten, or a file is missing",
			head)
	}
	v.addCoverageNotes()
	// Use non-nil slices, so that empty lists are encoded as [] in JSON.
	r.Problems, r.Notes = append([]string{}, r.Problems...), append([]string{}, r.Notes...)
	return *r
}

func areRunsOfSameNode(a, b *chain) bool {
	return a.kind == KindUse && b.kind == KindUse && a.cluster == b.cluster && a.node == b.node
}

// mergeLocalChanges merges the records from nodes' local audit files, which have no cluster ID, into the cluster's
// chain of changes. It does nothing unless the other changes belong to exactly one cluster.
func (v *Verifier) mergeLocalChanges() {
	local := v.chains[chainID{kind: KindChange}]
	var clusterChains []*chain
	for _, c := range v.chains {
		if c.kind == KindChange && c != local {
			clusterChains = append(clusterChains, c)
		}
	}
	if local != nil && len(clusterChains) == 1 {
		clusterChains[0].links = append(clusterChains[0].links, local.links...)
		delete(v.chains, local.chainID)
	}
}

// checkStart checks that nothing is missing before the first record of c.
//
// A run is identified by its start time. c.previousRun is the run that c's own records name as their predecessor.
// previous is the same node's latest earlier run in the files, or nil. Normally these are the same run.
//
// After a clean shutdown, the next run's first record also contains the hash of the previous run's last record.
// After a crash, that hash is zero.
func (v *Verifier) checkStart(c, previous *chain, fromStart bool) {
	r, first := &v.report, c.links[0]
	switch {
	case first.seq > 1 && (fromStart || previous != nil):
		r.addProblem("%s: %s missing before %s", c, describeRange(1, first.seq-1), v.location(first.pos))
	case first.seq > 1:
		r.addNote("%s: the files begin with record %d, so earlier records were not checked: "+
			"to check them, also pass the older files", c, first.seq)
	case c.previousRun == 0: // a chain of changes, or the node's first run
	case previous == nil && !fromStart:
		r.addNote("%s: the node's earlier runs are not in these files and were not checked: "+
			"to check them, also pass the older files", c)
	case previous == nil || previous.run < c.previousRun:
		r.addProblem("%s: all records of the node's run started at %s are missing before %s",
			c, formatRun(c.previousRun), v.location(first.pos))
	case first.previous == dkek.Hash{} || previous.run > c.previousRun:
		// c has no hash with which to check the end of previous: either the node crashed, or c continues a run
		// that is older than previous.
		r.addNote("%s: the node did not shut down cleanly, so nothing proves that record %d was the last; "+
			"this is expected after a crash or a power failure",
			previous, previous.last().seq)
	case first.previous != previous.last().hash:
		r.addProblem("%s: the last records are missing or were rewritten: "+
			"the next run does not link to record %d at %s",
			previous, previous.last().seq, v.location(previous.last().pos))
	}
}

// addCoverageNotes adds a note if the files contain no uses, and one for each kind of chain with records after its
// anchor. These notes are exempt from maxListed.
func (v *Verifier) addCoverageNotes() {
	// unanchored has an entry for each kind of chain in the files. It is true if such a chain extends past its anchor.
	unanchored := map[string]bool{}
	for _, c := range v.report.Chains {
		unanchored[c.Kind] = unanchored[c.Kind] || c.Anchored < c.Last
	}
	if _, hasUses := unanchored[KindUse]; !hasUses {
		v.report.Notes = append(v.report.Notes,
			"the files have no record of a key operation or of a node's start, so they are not the complete "+
				"output of an audit sink: to check key operations too, pass all of the sink's files")
	}
	if unanchored[KindChange] {
		v.report.Notes = append(v.report.Notes,
			"records of changes that no trusted hash covers could have been truncated or rewritten undetected. "+
				hints.For(cause.ChangesUnanchored))
	}
	if unanchored[KindUse] {
		v.report.Notes = append(v.report.Notes,
			"records of key operations that no trusted hash covers could have been truncated or rewritten undetected. "+
				"To verify them, pass --head with a hash from another sink, or check the files of two sinks together")
	}
}

// describeRange returns the subject and verb of a sentence about the records from first to last.
func describeRange(first, last uint64) string {
	if first == last {
		return fmt.Sprintf("record %d is", first)
	}
	return fmt.Sprintf("records %d to %d are", first, last)
}
