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

// chainID says which chain a record belongs to.
type chainID struct {
	cluster, kind string
	node          string // of uses
	run           uint64
}

// chain is the records of one chain. After a restore it is a tree: the cluster goes on from an earlier
// record, and uses the following numbers again.
type chain struct {
	chainID
	nodeName    string // of the node
	previousRun uint64
	links       []link // by number and hash, after sort
	parents     []int  // of each link, after checkLinks; -1 if it is missing
}

// link is what is kept of a record.
type link struct {
	seq, index     uint64
	hash, previous dkek.Hash
	pos            position
	restoredAt     int64 // when, if the record is that of a restore or a recovery; otherwise 0
	replayable     bool  // a restore makes such records before its own, for what came after the backup
}

// newLink returns false for a record that is changed so much that it has no place in a chain.
func newLink(record *ParsedRecord, pos position) (link, bool) {
	l := link{seq: record.Seq, index: record.Index, pos: pos}
	if record.Kind == KindChange {
		switch record.Action {
		case dottedAction(fsm.AuditActionRestore), dottedAction(fsm.AuditActionRecover):
			when, _ := record.unixMilli() // a malformed time was reported
			l.restoredAt = max(when, 1)
		case "member.rotate-key", "ceremony.follow", "client.remove":
			l.replayable = true
		}
	}
	known := record.Kind == KindChange || record.Kind == KindUse
	return l, known && l.seq > 0 && decodeHex(l.hash[:], record.Hash) && decodeHex(l.previous[:], record.Previous)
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
		return fmt.Sprintf("uses at %.63s, run of %s", cmp.Or(c.nodeName, fmt.Sprintf("node %.12s", c.node)), formatRun(c.run))
	case c.cluster == "":
		return "changes"
	}
	return fmt.Sprintf("changes of cluster %.12s", c.cluster)
}

func formatRun(run uint64) string { return FormatTime(time.UnixMilli(int64(run))) }

func compareLinks(a, b link) int {
	return cmp.Or(cmp.Compare(a.seq, b.seq), bytes.Compare(a.hash[:], b.hash[:]))
}

// sortAndDedup puts the links in order, and drops and counts those that are there more than once.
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

// checkLinks reports records that do not continue another one, and different records with the same
// number that no restore explains.
func (v *Verifier) checkLinks(c *chain) {
	r := &v.report
	c.parents = make([]int, len(c.links))
	fromRestore := make([]bool, len(c.links)) // a restore made the record
	for i, l := range slices.Backward(c.links) {
		fromRestore[i] = fromRestore[i] || l.restoredAt != 0
		parent, ok := slices.BinarySearchFunc(c.links, link{seq: l.seq - 1, hash: l.previous}, compareLinks)
		if c.parents[i] = parent; !ok {
			c.parents[i] = -1
		} else if fromRestore[i] && (c.links[parent].replayable || c.links[parent].index == l.index) {
			fromRestore[parent] = true
		}
	}
	var before link                  // the last one with a lower number
	siblings := map[dkek.Hash]link{} // records with the present number, by the hash that they continue
	for i, l := range c.links {
		if i > 0 && c.links[i-1].seq < l.seq {
			before = c.links[i-1]
			clear(siblings)
		}
		parentHash := l.previous
		switch {
		case c.parents[i] >= 0:
		case before.seq == 0:
			parentHash = dkek.Hash{} // two different beginnings are rivals too
		case before.seq+1 < l.seq:
			r.addProblem("%s: %s missing between %s and %s", c, describeRange(before.seq+1, l.seq-1), v.location(before.pos), v.location(l.pos))
		default:
			r.addProblem("%s: record %d at %s does not continue record %d at %s: one of them was rewritten, or the record that it continues is missing",
				c, l.seq, v.location(l.pos), before.seq, v.location(before.pos))
		}
		if fromRestore[i] {
			continue
		}
		if sibling, ok := siblings[parentHash]; ok {
			r.addProblem("%s: there are two different records %d, at %s and at %s, and no restore explains that", c, l.seq, v.location(sibling.pos), v.location(l.pos))
		}
		siblings[parentHash] = l
	}
}

// summariseChain finds the head of a chain, which is the last record after the last restore. It notes what
// restores have undone, and how far the wanted heads prove the chain.
func (v *Verifier) summariseChain(c *chain, heads []dkek.Hash) Chain {
	head, lastRestore := 0, make([]int64, len(c.links)) // the time of the last restore before each record
	for i, l := range c.links {
		if lastRestore[i] = l.restoredAt; l.restoredAt == 0 && c.parents[i] >= 0 {
			lastRestore[i] = lastRestore[c.parents[i]]
		} else if l.restoredAt == 0 && c.links[head].seq < l.seq-1 {
			lastRestore[i] = lastRestore[head] // after a gap
		}
		if lastRestore[i] >= lastRestore[head] {
			head = i
		}
	}
	summary := Chain{
		Kind: c.kind, Cluster: c.cluster, Node: c.node, Name: c.nodeName, Run: c.run, First: c.links[0].seq,
		Last: c.links[head].seq, Head: c.links[head].hash.String(),
	}
	leadsToHead := make([]bool, len(c.links))
	for i := head; i >= 0; i = c.parents[i] {
		if leadsToHead[i] = true; summary.Anchored == 0 && slices.Contains(heads, c.links[i].hash) {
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
		v.report.addNote("%s: a restore or recovery undid %s, from record %d at %s on, and their numbers were used again. "+
			"A head from after the restore does not prove them, and one from before does not prove the restore",
			c, words.Count(len(undone), "record"), undone[0].seq, v.location(undone[0].pos))
	}
	return summary
}
