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

// chainName says which chain a record belongs to.
type chainName struct {
	cluster, kind string
	node          string // of uses
	run           uint64
}

// chain is the records of one chain. After a restore it is a tree: the cluster goes on from an earlier
// record, and uses the following numbers again.
type chain struct {
	chainName
	name    string // of the node
	follows uint64
	links   []link // by number and hash, after sort
	parents []int  // of each link, after checkLinks; -1 if it is missing
}

// link is what is kept of a record.
type link struct {
	seq, index     uint64
	hash, previous dkek.Hash
	place          place
	restored       int64 // when, if the record is that of a restore or a recovery; otherwise 0
	repeated       bool  // a restore makes such records before its own, for what came after the backup
}

// linkOf returns false for a record that is changed so much that it has no place in a chain.
func linkOf(found *ParsedRecord, at place) (link, bool) {
	l := link{seq: found.Seq, index: found.Index, place: at}
	if found.Kind == KindChange {
		switch found.Action {
		case dotted(fsm.AuditActionRestore), dotted(fsm.AuditActionRecover):
			when, _ := found.milliseconds() // a malformed time was reported
			l.restored = max(when, 1)
		case "member.rotate-key", "ceremony.follow", "client.remove":
			l.repeated = true
		}
	}
	known := found.Kind == KindChange || found.Kind == KindUse
	return l, known && l.seq > 0 && unhex(l.hash[:], found.Hash) && unhex(l.previous[:], found.Previous)
}

func (c *chain) add(r *Record, l link) {
	c.links = append(c.links, l)
	if c.kind == KindUse && (r.Action == ActionStart || r.Action == ActionStop) {
		c.name, c.follows = r.Target, max(c.follows, r.Follows)
	}
}

func (c *chain) String() string {
	switch {
	case c.kind == KindUse:
		return fmt.Sprintf("uses at %.63s, run of %s", cmp.Or(c.name, fmt.Sprintf("node %.12s", c.node)), runTime(c.run))
	case c.cluster == "":
		return "changes"
	}
	return fmt.Sprintf("changes of cluster %.12s", c.cluster)
}

func runTime(run uint64) string { return FormatTime(time.UnixMilli(int64(run))) }

func order(a, b link) int {
	return cmp.Or(cmp.Compare(a.seq, b.seq), bytes.Compare(a.hash[:], b.hash[:]))
}

// sort puts the links in order, and drops and counts those that are there more than once.
func (c *chain) sort() (duplicates int) {
	slices.SortFunc(c.links, func(a, b link) int {
		return cmp.Or(order(a, b), cmp.Compare(a.place.file, b.place.file), cmp.Compare(a.place.line, b.place.line))
	})
	all := len(c.links)
	c.links = slices.CompactFunc(c.links, func(a, b link) bool { return order(a, b) == 0 })
	return all - len(c.links)
}

func (c *chain) last() link { return c.links[len(c.links)-1] }

func (c *chain) has(hash dkek.Hash) bool {
	return slices.ContainsFunc(c.links, func(l link) bool { return l.hash == hash })
}

// checkLinks reports records that do not continue another one, and different records with the same
// number that no restore explains.
func (v *Verifier) checkLinks(c *chain) {
	r := &v.report
	c.parents = make([]int, len(c.links))
	restores := make([]bool, len(c.links)) // a restore made the record
	for i, l := range slices.Backward(c.links) {
		restores[i] = restores[i] || l.restored != 0
		parent, ok := slices.BinarySearchFunc(c.links, link{seq: l.seq - 1, hash: l.previous}, order)
		if c.parents[i] = parent; !ok {
			c.parents[i] = -1
		} else if restores[i] && (c.links[parent].repeated || c.links[parent].index == l.index) {
			restores[parent] = true
		}
	}
	var before link                // the last one with a lower number
	rivals := map[dkek.Hash]link{} // records with the present number, by the hash that they continue
	for i, l := range c.links {
		if i > 0 && c.links[i-1].seq < l.seq {
			before = c.links[i-1]
			clear(rivals)
		}
		follows := l.previous
		switch {
		case c.parents[i] >= 0:
		case before.seq == 0:
			follows = dkek.Hash{} // two different beginnings are rivals too
		case before.seq+1 < l.seq:
			r.problem("%s: %s missing between %s and %s", c, records(before.seq+1, l.seq-1), v.where(before.place), v.where(l.place))
		default:
			r.problem("%s: record %d at %s does not continue record %d at %s: one of them was rewritten, or the record that it continues is missing",
				c, l.seq, v.where(l.place), before.seq, v.where(before.place))
		}
		if restores[i] {
			continue
		}
		if rival, ok := rivals[follows]; ok {
			r.problem("%s: there are two different records %d, at %s and at %s, and no restore explains that", c, l.seq, v.where(rival.place), v.where(l.place))
		}
		rivals[follows] = l
	}
}

// checkEnd finds the head of a chain, which is the last record after the last restore. It notes what
// restores have undone, and how far the wanted heads prove the chain.
func (v *Verifier) checkEnd(c *chain, heads []dkek.Hash) Chain {
	head, since := 0, make([]int64, len(c.links)) // the time of the last restore before each record
	for i, l := range c.links {
		if since[i] = l.restored; l.restored == 0 && c.parents[i] >= 0 {
			since[i] = since[c.parents[i]]
		} else if l.restored == 0 && c.links[head].seq < l.seq-1 {
			since[i] = since[head] // after a gap
		}
		if since[i] >= since[head] {
			head = i
		}
	}
	shown := Chain{
		Kind: c.kind, Cluster: c.cluster, Node: c.node, Name: c.name, Run: c.run, First: c.links[0].seq,
		Last: c.links[head].seq, Head: c.links[head].hash.String(),
	}
	counts := make([]bool, len(c.links))
	for i := head; i >= 0; i = c.parents[i] {
		if counts[i] = true; shown.Anchored == 0 && slices.Contains(heads, c.links[i].hash) {
			shown.Anchored = c.links[i].seq
		}
	}
	var undone []link
	for i, l := range c.links {
		if !counts[i] && since[i] < since[head] {
			undone = append(undone, l)
		}
	}
	if len(undone) > 0 && v.report.ProblemCount == 0 {
		v.report.note("%s: a restore or recovery undid %s, from record %d at %s on, and their numbers were used again. "+
			"A head from after the restore does not prove them, and one from before does not prove the restore",
			c, words.Count(len(undone), "record"), undone[0].seq, v.where(undone[0].place))
	}
	return shown
}
