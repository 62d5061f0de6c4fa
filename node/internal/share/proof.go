package share

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// ProofFolder holds, as "EPOCH-ATTEMPT", the deterministic CBOR of a proofRecord
// for each sharing whose proof this node has checked itself.
const ProofFolder = "proofs"

// proofRecord is a proven sharing with what proved it.
type proofRecord struct {
	Format  int          `cbor:"1,keyasint"` // 1
	Sharing []byte       `cbor:"2,keyasint"` // dkek.Sharing.Encode
	KCV     dkek.KCV     `cbor:"3,keyasint"`
	Reports []fsm.Signed `cbor:"4,keyasint"` // fsm.ReportStatement
	// Public are the reporters' keys, DER SubjectPublicKeyInfo. A node that reported again after
	// its key was rotated has more than one.
	Public []proofKey   `cbor:"5,keyasint"`
	Acks   []fsm.Signed `cbor:"6,keyasint"` // fsm.AckStatement, of every holder
}

type proofKey struct {
	Node   dkek.NodeID `cbor:"1,keyasint"`
	Public []byte      `cbor:"2,keyasint"`
}

// verify checks that every holder has acknowledged its share and reported, and that
// the reports prove the sharing.
func (p *proofRecord) verify() (*dkek.Sharing, error) {
	if p.Format != 1 {
		return nil, fmt.Errorf("node: proof: format %d is not known", p.Format)
	}
	sharing, err := dkek.ParseSharing(p.Sharing)
	if err != nil {
		return nil, err
	}
	publics := func(id dkek.NodeID) (publics [][]byte) {
		for _, k := range p.Public {
			if k.Node == id {
				publics = append(publics, k.Public)
			}
		}
		return publics
	}
	if err := fsm.VerifyAcks(sharing, p.Acks, publics); err != nil {
		return nil, err
	}
	return sharing, fsm.VerifyReports(sharing, p.KCV, p.Reports, publics)
}

// provenSharing is the newest sharing that this node believes to be proven.
type provenSharing struct {
	name    Name
	sharing *dkek.Sharing
	err     error // why the one in force is not believed
}

// proven checks the sharing that is in force according to the log. It writes the proof to disk,
// synced, before any share is erased because of it.
func (s *Shares) proven(view *fsm.View) provenSharing {
	row, ok := view.Proven()
	if !ok {
		return provenSharing{err: local.ErrNoDKEK}
	}
	name := NameOf(&row.Plan)
	if sharing, err := s.readProof(name); err == nil && sharing.Hash() == row.Hash {
		return provenSharing{name: name, sharing: sharing}
	}
	proof, err := s.checkProof(view, row)
	if err != nil {
		return provenSharing{err: err}
	}
	sharing, err := proof.verify()
	if err != nil {
		return provenSharing{err: err}
	}
	encoded, err := local.WireEncoder.Marshal(proof)
	if err == nil {
		err = s.Node.Files().Write(ProofFolder+"/"+name.String(), encoded)
	}
	if err == nil {
		s.mu.Lock()
		delete(s.bad, name)
		s.mu.Unlock()
	}
	return provenSharing{name: name, sharing: sharing, err: err}
}

// readProof reads a proof that this node wrote. If it does not verify, it counts as missing, and
// the sharing is checked again.
func (s *Shares) readProof(name Name) (*dkek.Sharing, error) {
	if sharing, ok := s.verified.Load(name); ok {
		return sharing.(*dkek.Sharing), nil
	}
	sharing, err := s.verifyFile(name)
	if err != nil {
		return nil, err
	}
	s.verified.Store(name, sharing)
	return sharing, nil
}

func (s *Shares) verifyFile(name Name) (*dkek.Sharing, error) {
	proof, err := s.proofFile(name)
	if err != nil {
		return nil, err
	}
	sharing, err := proof.verify()
	if err == nil && NameOf(&sharing.Plan) != name {
		err = fmt.Errorf("node: proof %s: it is of sharing %s", name, NameOf(&sharing.Plan))
	}
	return sharing, err
}

// checkProofs reads every proof again. A bad proof is not believed any more. The proof of the
// sharing in force is then made again from what the state shows. s.mu is held.
func (s *Shares) checkProofs() error {
	files, err := s.Node.Files().List(ProofFolder)
	if err != nil {
		return fmt.Errorf("node: proofs: %w", err)
	}
	s.bad = make(map[Name]error)
	for _, file := range files {
		name, ok := parseSharingName(file)
		if !ok {
			continue
		}
		if _, err := s.verifyFile(name); err != nil {
			s.verified.Delete(name)
			s.bad[name] = fmt.Errorf("node: the file %q is damaged (%w): without it this node does not know for itself that share %s was in force; "+
				"put a copy of the file back, or move it away", file, err, name)
			s.Node.Logger().Error("shares: a proof is damaged", "proof", name, "reason", err)
		}
	}
	return nil
}

// BadProofs returns the proofs that the last check found damaged and that could not be made
// again.
func (s *Shares) BadProofs() []error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.bad))
}

func (s *Shares) proofFile(name Name) (*proofRecord, error) {
	content, err := s.Node.Files().Read(ProofFolder + "/" + name.String())
	if err != nil {
		return nil, err
	}
	return parseProof(content)
}

func parseProof(content []byte) (*proofRecord, error) {
	var proof proofRecord
	if err := local.WireDecoder.Unmarshal(content, &proof); err != nil {
		return nil, fmt.Errorf("node: proof: %w", err)
	}
	return &proof, nil
}

// checkProof puts a sharing's proof together from what this node can check: the
// ceremony was approved by operators that it pins, the plan is the one in their
// Open, the reporters' keys are those of the entries in it, and it continues the
// DKEK that this node has known before.
func (s *Shares) checkProof(view *fsm.View, row *fsm.SharingRow) (*proofRecord, error) {
	a, err := s.pins.WasApproved(view, row.Ceremony)
	if err != nil {
		return nil, err
	}
	sharing := row.Sharing()
	if a.Open.Plan == nil || a.Open.Plan.Hash() != sharing.Plan.Hash() {
		return nil, errors.New("node: proof: the sharing is not of the plan that was approved")
	}
	if err := s.continues(&sharing, row.KCV); err != nil {
		return nil, err
	}
	encoded, err := sharing.Encode()
	if err != nil {
		return nil, err
	}
	proof := &proofRecord{Format: 1, Sharing: encoded, KCV: row.KCV, Reports: everyReport(view, row), Acks: row.Acks}
	for _, h := range sharing.Plan.Holders { // whose acknowledgements are in this ceremony
		entry, err := a.Open.Recipient(h.Node)
		if err != nil {
			return nil, err
		}
		proof.Public = append(proof.Public, proofKey{entry.Node.Node, entry.Public})
	}
	for _, signed := range proof.Reports {
		var report fsm.ReportStatement
		if err := signed.Peek(&report); err != nil {
			return nil, err
		}
		by := a
		if report.Ceremony != row.Ceremony { // a drill that proved it later
			if by, err = s.pins.WasApproved(view, report.Ceremony); err != nil {
				return nil, err
			}
		}
		entry, err := by.Open.Recipient(report.Node)
		if err != nil {
			return nil, err
		}
		if at := sharing.Plan.HolderIndex(report.Node); at >= 0 &&
			!approval.Rotated(view, report.Node, sharing.Plan.Holders[at].Fingerprint, entry.Node.Fingerprint) {
			return nil, fmt.Errorf("node: proof: reporter %v has another key than as a holder", report.Node)
		}
		if by != a {
			proof.Public = append(proof.Public, proofKey{entry.Node.Node, entry.Public})
		}
	}
	if sharing.Plan.HolderIndex(s.Node.ID()) >= 0 && !s.sawItself(view, row) {
		return nil, fmt.Errorf("node: proof: sharing %s was proven without this node: run a drill at it", NameOf(&sharing.Plan))
	}
	return proof, nil
}

// everyReport returns the reports that proved a sharing. For each holder that made none of them,
// it adds a report that the holder made later, in a drill or when its device was filled.
func everyReport(view *fsm.View, row *fsm.SharingRow) []fsm.Signed {
	reports, by := slices.Clone(row.Reports), map[dkek.NodeID]bool{}
	for _, signed := range reports {
		var report fsm.ReportStatement
		if signed.Peek(&report) == nil {
			by[report.Node] = true
		}
	}
	for c := range view.CeremoniesButUses() {
		for _, signed := range c.Reports {
			var report fsm.ReportStatement
			if signed.Peek(&report) == nil && report.Sharing == row.Hash && report.KCV == row.KCV &&
				row.Plan.HolderIndex(report.Node) >= 0 && !by[report.Node] {
				reports, by[report.Node] = append(reports, signed), true
			}
		}
	}
	return reports
}

// sawItself reports whether this node has itself combined shares of a sharing and found its check
// value, in any ceremony. The check value is public. Without this check, a member that dealt
// wrongly could report for every quorum, and the good earlier shares would be erased.
func (s *Shares) sawItself(view *fsm.View, row *fsm.SharingRow) bool {
	who := s.Node.IdentityNow()
	mine := append([][]byte{who.Key.SPKI}, who.Past...)
	for c := range view.CeremoniesButUses() {
		for _, signed := range c.Reports {
			var report fsm.ReportStatement
			if signed.Peek(&report) == nil && report.Node == s.Node.ID() && report.Sharing == row.Hash && report.KCV == row.KCV &&
				slices.ContainsFunc(mine, func(public []byte) bool { return signed.Open(fsm.DomainReport, public, &report) == nil }) {
				return true
			}
		}
	}
	return false
}

// continues refuses a sharing that is of another DKEK than the shares that are here, unless it has
// replaced theirs. It also refuses one that contradicts this node's own share of it.
func (s *Shares) continues(sharing *dkek.Sharing, kcv dkek.KCV) error {
	name := NameOf(&sharing.Plan)
	for other, held := range s.Shares() {
		if other == name && held.Err == nil && held.Sharing.Hash() != sharing.Hash() {
			return errors.New("node: proof: the share here is of another sharing with this number")
		}
		former := sharing.Plan.Former
		if proof, err := s.proofFile(other); err == nil && proof.KCV != kcv && (former == nil || proof.KCV != former.KCV) {
			return fmt.Errorf("node: proof: check value %v, and share %s here is of a DKEK with %v", kcv, other, proof.KCV)
		}
	}
	return nil
}

// SeenProven is a sharing with the check value that it was proven to have.
type SeenProven struct {
	Sharing *dkek.Sharing
	KCV     dkek.KCV
}

// NewestProven returns the newest sharing that this node has seen proven, or nil. A damaged proof
// does not count.
func (s *Shares) NewestProven() (*SeenProven, error) {
	names, err := s.Numbered(ProofFolder)
	if err != nil {
		return nil, err
	}
	var newest *SeenProven
	for _, name := range names {
		sharing, err := s.verifyFile(name)
		if err != nil || newest != nil && sharing.Plan.Epoch < newest.Sharing.Plan.Epoch {
			continue
		}
		proof, err := s.proofFile(name)
		if err != nil {
			return nil, err
		}
		newest = &SeenProven{sharing, proof.KCV}
	}
	return newest, nil
}
