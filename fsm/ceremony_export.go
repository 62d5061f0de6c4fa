package fsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// prepareDKEKExport checks an export: it is of the sharing in force, a quorum of its holders
// writes the files, and no other export is open.
func (t *txn) prepareDKEKExport(o *CeremonyRequest, row *Ceremony) *Error {
	proven, ok := t.ProvenSharing()
	if !ok || proven.Ref() != o.Source {
		return refuse(Conflict, "the Open's source is not the sharing in force")
	}
	if err := validateHolderQuorum(o.Quorum, &proven.Plan); err != nil {
		return err
	}
	for _, id := range o.Quorum {
		if _, ok := t.Member(id); !ok {
			return refuse(NotAllowed, "holder %v is to write a file, but is not a member", id)
		}
	}
	for _, c := range t.listOpenCeremonies() {
		if c.Kind == CeremonyExport {
			return ceremonyInProgressError(c, "the DKEK is exported")
		}
	}
	row.Holders = slices.Clone(o.Quorum)
	return nil
}

// checkExportRelease checks a release of an export: a holder of the quorum releases to itself.
func (t *txn) checkExportRelease(b *Release, c *Ceremony, o *CeremonyRequest) *Error {
	proven, ok := t.ProvenSharing()
	switch {
	case c.Kind != CeremonyExport || !slices.Contains(o.Quorum, b.Holder):
		return refuse(NotAllowed, "node %v is not a holder that exports in ceremony %v", b.Holder, c.ID)
	case b.Recipient != b.Holder || b.KeyHash != dkek.Hash{}:
		return refuse(BadRequest, "what a holder exports goes to a file of its own")
	case !ok || proven.Ref() != o.Source:
		return refuse(Conflict, "the ceremony's source is not the sharing in force any more")
	}
	return nil
}

// FileWritten records that a node has written a file of an export or an escrow: a
// [FileStatement], domain [DomainFile]. Once all files are written, the ceremony may end.
type FileWritten struct {
	Signed Signed `cbor:"1,keyasint"`
}

// FileStatement is a node's statement that a file was written on its machine.
type FileStatement struct {
	Cluster  dkek.ClusterID `cbor:"1,keyasint"`
	Ceremony CeremonyID     `cbor:"2,keyasint"`
	Node     dkek.NodeID    `cbor:"3,keyasint"`
	FileHash dkek.Hash      `cbor:"4,keyasint"`           // SHA-256 of its content
	Person   string         `cbor:"5,keyasint,omitempty"` // at an escrow: the person whose file it is
}

func (*FileWritten) Kind() Kind { return KindFileWritten }

func (b *FileWritten) apply(t *txn) (Value, *Error) {
	var s FileStatement
	if err := b.Signed.decodeUnverified(&s); err != nil {
		return Value{}, err
	}
	c, err := t.requireLiveCeremony(s.Ceremony)
	if err != nil {
		return Value{}, err
	}
	if s.Cluster != t.cluster().ID {
		return Value{}, refuse(Conflict, "statement of another cluster")
	}
	m, err := t.lookupMember(s.Node)
	if err != nil {
		return Value{}, err
	}
	if s.FileHash == (dkek.Hash{}) {
		return Value{}, refuse(BadRequest, "a file without a hash")
	}
	if err := verifyMessage(m.Public, DomainFile, b.Signed.Statement, b.Signed.Signature); err != nil {
		return Value{}, err
	}
	if err := t.checkFileWriter(c, m, &s); err != nil {
		return Value{}, err
	}
	switch had := c.FileBy(s.Node, s.Person); {
	case had == s.FileHash:
		return Value{}, nil
	case had != dkek.Hash{}:
		return Value{}, refuse(Exists, "node %v has recorded another file in ceremony %v, with SHA-256 %v", s.Node, c.ID, had)
	}
	next := *c
	next.Files = append(slices.Clone(c.Files), b.Signed)
	t.putRow(&next)
	t.auditCeremony("file written", c, strings.TrimSpace(m.Name+" "+s.FileHash.String()+" "+s.Person),
		newAttrs("member", t.formatNode(m.ID)).with("file", s.FileHash.String()).with("person", s.Person))
	return Value{}, nil
}

// checkFileWriter checks that a node has a file of this ceremony to write. At an export it
// must have released to itself; at an escrow every dealer must have released to it.
func (t *txn) checkFileWriter(c *Ceremony, m *Member, s *FileStatement) *Error {
	released := func(by dkek.NodeID, purpose ReleasePurpose) bool {
		return slices.ContainsFunc(c.Releases, func(r ReleaseRecord) bool {
			return r.Holder == by && r.Recipient == m.ID && r.Purpose == purpose
		})
	}
	if c.Kind != CeremonyEscrow {
		if s.Person != "" {
			return refuse(BadRequest, "a file for a person belongs to an escrow")
		}
		if !released(m.ID, ReleaseExport) {
			return refuse(WrongState, "node %v has released nothing to a file in ceremony %v", m.ID, c.ID)
		}
		return nil
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	person, ok := o.Escrow.Person(s.Person)
	if !ok || person.Writer != m.ID {
		return refuse(NotAllowed, "node %v writes no file for %.80q in ceremony %v", m.ID, s.Person, c.ID)
	}
	for _, d := range o.Escrow.Plan.Dealers {
		if !released(d.Node, ReleaseEscrow) {
			return refuse(WrongState, "dealer %v has released nothing to node %v in ceremony %v", d.Node, m.ID, c.ID)
		}
	}
	return nil
}

// fileStatements yields the recorded statements about the files of this ceremony.
func (c *Ceremony) fileStatements() iter.Seq[FileStatement] {
	return func(yield func(FileStatement) bool) {
		for _, signed := range c.Files {
			var s FileStatement
			if signed.decodeUnverified(&s) == nil && !yield(s) {
				return
			}
		}
	}
}

// FileBy returns the SHA-256 of the file that a node has recorded, at an escrow for
// this person; zero: none.
func (c *Ceremony) FileBy(id dkek.NodeID, person string) dkek.Hash {
	for s := range c.fileStatements() {
		if s.Node == id && s.Person == person {
			return s.FileHash
		}
	}
	return dkek.Hash{}
}

// Written returns the nodes that have recorded a file in this ceremony.
func (c *Ceremony) Written() map[dkek.NodeID]bool {
	nodes := make(map[dkek.NodeID]bool)
	for s := range c.fileStatements() {
		nodes[s.Node] = true
	}
	return nodes
}

// FileOf returns the SHA-256 of the file that a node has recorded in this export; zero: none.
func (c *Ceremony) FileOf(id dkek.NodeID) dkek.Hash { return c.FileBy(id, "") }

// FileFor returns the SHA-256 of the file that was recorded for a person in this
// escrow; zero: none.
func (c *Ceremony) FileFor(person string) dkek.Hash {
	for s := range c.fileStatements() {
		if s.Person == person {
			return s.FileHash
		}
	}
	return dkek.Hash{}
}

// checkExportComplete checks that each holder of an export has written its file.
func (*txn) checkExportComplete(c *Ceremony) *Error {
	if written := c.Written(); len(written) < len(c.Holders) {
		return refuse(WrongState, "%d of %d files are written", len(written), len(c.Holders))
	}
	return nil
}
