package fsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file implements [CeremonyExport], which exports the DKEK. The request names a quorum, which
// here means as many holders as the sharing's threshold, and not a Raft majority. Once the ceremony is
// approved, each of them commits a [Release] to itself, writes its partial to a password-protected file
// on its own host, and commits a [FileWritten]. The XOR of the partials is the DKEK. No share passes
// from one node to another, so the Release serves only to put the export of the partial on record.
//
// An [Escrow], which deals shares to people, also records its files with FileWritten.

// prepareDKEKExport checks a request to export the DKEK, and sets c.Holders to its quorum. The request
// must name the current sharing as its source, and no other export of the DKEK may be open.
func (t *txn) prepareDKEKExport(req *CeremonyRequest, c *Ceremony) *Error {
	current, ok := t.ProvenSharing() // the current sharing
	if !ok || current.Ref() != req.Source {
		return refuse(Conflict, "the export request does not refer to the current DKEK shares: request it again")
	}
	if err := validateHolderQuorum(req.Quorum, &current.Plan); err != nil {
		return err
	}
	for _, id := range req.Quorum {
		if _, ok := t.Member(id); !ok {
			return refuse(NotAllowed, "share holder %v cannot write an export file: it is not a member; "+
				"choose share holders that are still members", id)
		}
	}
	for _, other := range t.listOpenCeremonies() {
		if other.Kind == CeremonyExport {
			return ceremonyInProgressError(other, "the DKEK is already being exported")
		}
	}
	c.Holders = slices.Clone(req.Quorum)
	return nil
}

// checkExportRelease checks a release with the purpose [ReleaseExport]. The holder must belong to the
// quorum, and must name itself as the recipient, without an encryption key. req is the request of c.
func (t *txn) checkExportRelease(release *Release, c *Ceremony, req *CeremonyRequest) *Error {
	current, ok := t.ProvenSharing()
	switch {
	case c.Kind != CeremonyExport || !slices.Contains(req.Quorum, release.Holder):
		return refuse(NotAllowed, "malformed request: node %v is not assigned to export a DKEK share in ceremony %v",
			release.Holder, c.ID)
	case release.Recipient != release.Holder || release.KeyHash != dkek.Hash{}:
		return refuse(BadRequest, "malformed request: a node can export its DKEK share only to a local file")
	case !ok || current.Ref() != req.Source:
		return refuse(Conflict, "the DKEK shares have been replaced since the export was requested: request it again")
	}
	return nil
}

// FileWritten is the command that records that a file of an export or an escrow has been written.
// The ceremony can succeed once all its files are recorded. Recording the same file again changes
// nothing, and a recorded file cannot be replaced by a different one.
type FileWritten struct {
	Signed Signed `cbor:"1,keyasint"` // a [FileStatement], signed under [DomainFile]
}

// A FileStatement is a node's statement that a file has been written.
type FileStatement struct {
	Cluster  dkek.ClusterID `cbor:"1,keyasint"`
	Ceremony CeremonyID     `cbor:"2,keyasint"`
	Node     dkek.NodeID    `cbor:"3,keyasint"`           // the node that produced the file and signs
	FileHash dkek.Hash      `cbor:"4,keyasint"`           // SHA-256 of the file's contents
	Person   string         `cbor:"5,keyasint,omitempty"` // whom an escrow file is for; "" in an export
}

// Kind returns [KindFileWritten].
func (*FileWritten) Kind() Kind { return KindFileWritten }

func (cmd *FileWritten) apply(t *txn) (Value, *Error) {
	var stmt FileStatement
	if err := cmd.Signed.decodeUnverified(&stmt); err != nil {
		return Value{}, err
	}
	c, err := t.requireLiveCeremony(stmt.Ceremony)
	if err != nil {
		return Value{}, err
	}
	if stmt.Cluster != t.cluster().ID {
		return Value{}, refuse(Conflict,
			"malformed request: the record of the share file was signed for another cluster")
	}
	writer, err := t.lookupMember(stmt.Node)
	if err != nil {
		return Value{}, err
	}
	if stmt.FileHash == (dkek.Hash{}) {
		return Value{}, refuse(BadRequest,
			"malformed request: invalid record of a share file: the file's hash is missing")
	}
	if err := verifyMessage(writer.Public, DomainFile, cmd.Signed.Statement, cmd.Signed.Signature); err != nil {
		return Value{}, err
	}
	if err := t.checkFileWriter(c, writer, &stmt); err != nil {
		return Value{}, err
	}

	switch recorded := c.FileBy(stmt.Node, stmt.Person); {
	case recorded == stmt.FileHash:
		return Value{}, nil // the same file again
	case recorded != dkek.Hash{}:
		return Value{}, refuse(Exists,
			"node %v has already recorded a different file in ceremony %v, with SHA-256 %v: use that file",
			stmt.Node, c.ID, recorded)
	}

	updated := *c
	updated.Files = append(slices.Clone(c.Files), cmd.Signed)
	t.putRow(&updated)
	t.auditCeremony("file written", c, strings.TrimSpace(writer.Name+" "+stmt.FileHash.String()+" "+stmt.Person),
		newAttrs("member", t.formatNode(writer.ID)).with("file", stmt.FileHash.String()).with("person", stmt.Person))
	return Value{}, nil
}

// checkFileWriter checks that writer can have written the file that stmt describes. In an export,
// writer must have released its partial to itself. In an escrow, it must be the node assigned to the
// person, and every dealer must have released to it.
func (t *txn) checkFileWriter(c *Ceremony, writer *Member, stmt *FileStatement) *Error {
	releasedToWriter := func(holder dkek.NodeID, purpose ReleasePurpose) bool {
		return slices.ContainsFunc(c.Releases, func(r ReleaseRecord) bool {
			return r.Holder == holder && r.Recipient == writer.ID && r.Purpose == purpose
		})
	}

	if c.Kind != CeremonyEscrow {
		if stmt.Person != "" {
			return refuse(BadRequest, "malformed request: only an escrow ceremony can record a file for a person")
		}
		if !releasedToWriter(writer.ID, ReleaseExport) {
			return refuse(WrongState,
				"malformed request: cannot record the file: node %v has not exported its DKEK share in ceremony %v",
				writer.ID, c.ID)
		}
		return nil
	}

	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	person, ok := req.Escrow.Person(stmt.Person)
	if !ok || person.Writer != writer.ID {
		return refuse(NotAllowed,
			"malformed request: node %v is not assigned to write an escrow file for %.80q in ceremony %v",
			writer.ID, stmt.Person, c.ID)
	}
	for _, dealer := range req.Escrow.Plan.Dealers {
		if !releasedToWriter(dealer.Node, ReleaseEscrow) {
			return refuse(WrongState,
				"malformed request: cannot record the file: "+
					"node %v has not sent its escrow share to node %v in ceremony %v",
				dealer.Node, writer.ID, c.ID)
		}
	}
	return nil
}

// fileStatements iterates over the decoded statements in c.Files. Their signatures were verified
// when they were recorded.
func (c *Ceremony) fileStatements() iter.Seq[FileStatement] {
	return func(yield func(FileStatement) bool) {
		for _, signed := range c.Files {
			var stmt FileStatement
			if signed.decodeUnverified(&stmt) == nil && !yield(stmt) {
				return
			}
		}
	}
}

// FileBy returns the SHA-256 of the file that a node has recorded for a person, or the zero hash if
// there is none. In an export, person is "".
func (c *Ceremony) FileBy(id dkek.NodeID, person string) dkek.Hash {
	for stmt := range c.fileStatements() {
		if stmt.Node == id && stmt.Person == person {
			return stmt.FileHash
		}
	}
	return dkek.Hash{}
}

// Written returns the set of nodes that have recorded a file in c.
func (c *Ceremony) Written() map[dkek.NodeID]bool {
	writers := make(map[dkek.NodeID]bool)
	for stmt := range c.fileStatements() {
		writers[stmt.Node] = true
	}
	return writers
}

// FileOf returns the SHA-256 of the file that a node has recorded in an export, or the zero hash if
// there is none.
func (c *Ceremony) FileOf(id dkek.NodeID) dkek.Hash { return c.FileBy(id, "" /* no person */) }

// FileFor returns the SHA-256 of the file that was recorded for a person in an escrow, or the zero
// hash if there is none.
func (c *Ceremony) FileFor(person string) dkek.Hash {
	for stmt := range c.fileStatements() {
		if stmt.Person == person {
			return stmt.FileHash
		}
	}
	return dkek.Hash{}
}

// checkExportComplete checks that each holder in an export has recorded its file.
func (*txn) checkExportComplete(c *Ceremony) *Error {
	if writers := c.Written(); len(writers) < len(c.Holders) {
		return refuse(WrongState, "the export is incomplete: %d of %d files have been written; "+
			"write the others on their nodes before the ceremony expires",
			len(writers), len(c.Holders))
	}
	return nil
}
