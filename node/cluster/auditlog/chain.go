package auditlog

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// chainID identifies a hash chain, in which each audit record contains the hash of its predecessor (its parent). A
// chain has either the changes of a cluster, or the key uses in one run of a node, from its start to its stop.
type chainID struct {
	cluster, kind string
	node          string // node and run are set only for KindUse
	run           uint64 // the node's start time in Unix milliseconds
}

// chain holds the records of one hash chain. After a restore, they form a tree: the cluster continues from an older
// record, and reuses the sequence numbers that followed it.
type chain struct {
	chainID
	nodeName    string // set only for KindUse
	previousRun uint64 // the node's previous run, from Record.Follows; 0 if none or unknown
	links       []link // ordered by sequence number and hash after sortAndDedup
	parents     []int  // index of each link's predecessor, or noParent; set by resolveParents
}

// noParent marks a link whose predecessor is not among the records that were read.
const noParent = -1

// link is the part of a record that a Verifier retains.
type link struct {
	seq, index     uint64 // the sequence number in the chain, and the index of the Raft log entry
	hash, previous dkek.Hash
	pos            position
	// restoredAt is the time in Unix milliseconds if this is the record of a restore or recovery, and otherwise 0.
	restoredAt int64
	// replayable marks the actions that a restore may record just before its own record, to repeat changes that
	// were made after the backup.
	replayable bool
}

// newLink returns the link for a record. It returns false if the record is too damaged to be placed in a chain.
func newLink(record *ParsedRecord, pos position) (link, bool) {
	l := link{seq: record.Seq, index: record.Index, pos: pos}
	if record.Kind == KindChange {
		switch record.Action {
		case dottedAction(fsm.AuditActionRestore), dottedAction(fsm.AuditActionRecover):
			when, _ := record.unixMilli() // the caller has already reported a malformed record
			l.restoredAt = max(when, 1)   // 0 would mean that this is not a restore
		case "member.rotate-key", "ceremony.follow", "client.remove", "cluster.merge":
			l.replayable = true
		}
	}
	// A record has a place if its kind selects a chain, and its sequence number a position in that chain.
	hasPlace := (record.Kind == KindChange || record.Kind == KindUse) && l.seq > 0
	ok := hasPlace && decodeHex(l.hash[:], record.Hash) && decodeHex(l.previous[:], record.Previous)
	return l, ok
}

func (c *chain) add(r *Record, l link) {
	c.links = append(c.links, l)
	if c.kind == KindUse && (r.Action == ActionStart || r.Action == ActionStop) {
		c.nodeName, c.previousRun = r.Target, max(c.previousRun, r.Follows)
	}
}

func (c *chain) String() string {
	switch {
	case c.kind == KindUse:
		return fmt.Sprintf("key operations on %.63s, run started at %s",
			cmp.Or(c.nodeName, fmt.Sprintf("node %.12s", c.node)), formatRun(c.run))
	case c.cluster == "":
		return "changes"
	}
	return fmt.Sprintf("changes of cluster %.12s", c.cluster)
}

func formatRun(run uint64) string { return FormatTime(time.UnixMilli(int64(run))) }

func compareLinks(a, b link) int {
	return cmp.Or(cmp.Compare(a.seq, b.seq), bytes.Compare(a.hash[:], b.hash[:]))
}

// sortAndDedup sorts the links, removes all but the first occurrence of each, and returns how many it removed.
func (c *chain) sortAndDedup() (duplicates int) {
	slices.SortFunc(c.links, func(a, b link) int {
		return cmp.Or(compareLinks(a, b), cmp.Compare(a.pos.file, b.pos.file), cmp.Compare(a.pos.line, b.pos.line))
	})
	total := len(c.links)
	c.links = slices.CompactFunc(c.links, func(a, b link) bool { return compareLinks(a, b) == 0 })
	return total - len(c.links)
}

func (c *chain) last() link { return c.links[len(c.links)-1] }

func (c *chain) hasHash(hash dkek.Hash) bool {
	return slices.ContainsFunc(c.links, func(l link) bool { return l.hash == hash })
}

// resolveParents fills in c.parents. It also reports for each link whether a restore wrote it. A restore writes its
// own record, and the directly preceding ones that are replayable or belong to the same Raft log entry.
func (c *chain) resolveParents() (fromRestore []bool) {
	c.parents = make([]int, len(c.links))
	fromRestore = make([]bool, len(c.links))
	for i, l := range slices.Backward(c.links) { // backwards, so that fromRestore propagates to predecessors
		fromRestore[i] = fromRestore[i] || l.restoredAt != 0
		parent, ok := slices.BinarySearchFunc(c.links, link{seq: l.seq - 1, hash: l.previous}, compareLinks)
		c.parents[i] = parent
		if !ok {
			c.parents[i] = noParent
		} else if fromRestore[i] && (c.links[parent].replayable || c.links[parent].index == l.index) {
			fromRestore[parent] = true
		}
	}
	return fromRestore
}

// checkLinks fills in c.parents. It reports the records whose predecessor is missing, apart from those at the start,
// and the forks (different records with the same sequence number and predecessor) that no restore explains.
func (v *Verifier) checkLinks(c *chain) {
	r := &v.report
	fromRestore := c.resolveParents()

	var before link                  // the last link with a lower sequence number
	siblings := map[dkek.Hash]link{} // the links with the current sequence number, by their predecessor's hash
	for i, l := range c.links {
		if i > 0 && c.links[i-1].seq < l.seq {
			before = c.links[i-1]
			clear(siblings)
		}
		parentHash := l.previous
		switch {
		case c.parents[i] != noParent: // nothing is missing
		case before.seq == 0: // l has the lowest sequence number that was read
			parentHash = dkek.Hash{} // two different first records are also a fork, whatever precedes them
		case before.seq+1 < l.seq:
			r.addProblem("%s: %s missing between %s and %s",
				c, describeRange(before.seq+1, l.seq-1), v.location(before.pos), v.location(l.pos))
		default:
			r.addProblem("%s: record %d at %s does not link to record %d at %s: "+
				"one of them was rewritten, or the real predecessor is missing",
				c, l.seq, v.location(l.pos), before.seq, v.location(before.pos))
		}
		if fromRestore[i] {
			continue // a restore may fork the chain
		}
		if sibling, ok := siblings[parentHash]; ok {
			r.addProblem("%s: two different records have the number %d, at %s and at %s, and no restore explains that"+
				": one of them may be forged, so compare them with another sink's copy",
				c, l.seq, v.location(sibling.pos), v.location(l.pos))
		}
		siblings[parentHash] = l
	}
}

// findHead returns the index of the chain's head, which is the last record on the branch of the latest restore.
// lastRestore[i] is the time of the latest restore at or before record i on its branch, or 0 if there is none.
func (c *chain) findHead() (head int, lastRestore []int64) {
	lastRestore = make([]int64, len(c.links))
	for i, l := range c.links {
		switch {
		case c.parents[i] != noParent:
			lastRestore[i] = lastRestore[c.parents[i]]
		case c.links[head].seq < l.seq-1:
			lastRestore[i] = lastRestore[head] // after a gap, assume that the record is on the head's branch
		}
		if l.restoredAt != 0 {
			// A restore is later than those before it on its branch, even if their clocks were ahead.
			lastRestore[i] = max(l.restoredAt, lastRestore[i]+1)
		}
		if lastRestore[i] >= lastRestore[head] {
			head = i
		}
	}
	return head, lastRestore
}

// summariseChain returns the report's entry for c, including how far trustedHashes prove the chain. If no problem has
// been found so far, it adds a note on any records that a restore has undone. checkLinks must have run first.
func (v *Verifier) summariseChain(c *chain, trustedHashes []dkek.Hash) Chain {
	head, lastRestore := c.findHead()
	summary := Chain{
		Kind: c.kind, Cluster: c.cluster, Node: c.node, Name: c.nodeName, Run: c.run, First: c.links[0].seq,
		Last: c.links[head].seq, Head: c.links[head].hash.String(),
	}

	// Walk back from the head. The first trusted hash on the way proves its record and that record's predecessors.
	leadsToHead := make([]bool, len(c.links))
	for i := head; i != noParent; i = c.parents[i] {
		leadsToHead[i] = true
		if summary.Anchored == 0 && slices.Contains(trustedHashes, c.links[i].hash) {
			summary.Anchored = c.links[i].seq
		}
	}
	var undone []link
	for i, l := range c.links {
		if !leadsToHead[i] && lastRestore[i] < lastRestore[head] {
			undone = append(undone, l)
		}
	}
	if len(undone) > 0 && v.report.ProblemCount == 0 {
		v.report.addNote(
			"%s: a restore or recovery undid %s, starting with record %d at %s, and their numbers were reused. "+
				"A --head hash from after the restore does not verify those records, "+
				"and one from before does not verify the restore",
			c, words.Count(len(undone), "record"), undone[0].seq, v.location(undone[0].pos))
	}
	return summary
}
