package share

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
)

// retiredFile has the check value of a former DKEK, 8 bytes. It is written when this node has checked the operators'
// signatures on the retire of that DKEK, and that the keys do not need it. No share of a former DKEK is erased without it.
const retiredFile = "retired"

// NoteRetire writes retiredFile.
func (s *Shares) NoteRetire(kcv dkek.KCV) error {
	if err := s.Node.Files().Write(retiredFile, kcv[:]); err != nil {
		return fmt.Errorf("node: %s: %w", retiredFile, err)
	}
	return nil
}

func (s *Shares) hasCheckedRetire(kcv dkek.KCV) bool {
	content, err := s.Node.Files().Read(retiredFile)
	return err == nil && bytes.Equal(content, kcv[:])
}

// kcvOf returns the check value of a sharing as far as this node knows it for itself. sharing may be nil.
func (s *Shares) kcvOf(name Name, sharing *dkek.Sharing) (dkek.KCV, bool) {
	if sharing != nil && sharing.Plan.Previous != (dkek.Hash{}) {
		return sharing.Plan.KCV, true
	}
	if proven, err := s.readProof(name); err == nil && (sharing == nil || proven.Hash() == sharing.Hash()) {
		if proof, err := s.proofFile(name); err == nil {
			return proof.KCV, true
		}
	}
	return dkek.KCV{}, false
}

// replaces reports whether a proven sharing makes an earlier share needless. That holds for the shares of its own DKEK,
// and of a DKEK whose retire this node has checked. It is not enough to keep the one share that the plan names as former:
// a lying leader can have a later sharing of that DKEK proven to other nodes. See LyingRekey in package model.
func (s *Shares) replaces(p provenSharing, name Name, held HeldShare) bool {
	former := p.sharing.Plan.Former
	kcv, known := s.kcvOf(name, held.Sharing)
	own, ownKnown := s.kcvOf(p.name, p.sharing)
	switch {
	case known && ownKnown && kcv == own:
		return true
	case !known && (former == nil || held.Sharing != nil && held.Sharing.Plan.Fresh() || held.Sharing == nil && name.Epoch > former.Epoch):
		return true // no plan names it as former, and no retire rests on it
	case former == nil || known && kcv != former.KCV:
		return false
	case former.Retired:
		return s.hasCheckedRetire(former.KCV)
	}
	last := Name{former.Epoch, former.Attempt}
	sharing, err := s.readProof(last)
	return err == nil && sharing.Hash() == former.Hash && name.Epoch < last.Epoch && s.safe(provenSharing{name: last, sharing: sharing})
}

// MayReplace checks an Open that deals a new DKEK, against this node's own share of the sharing that it names as
// former. That must be the newest one that this node has seen proven.
func (s *Shares) MayReplace(open *fsm.Open) error {
	name := Name{open.Source.Epoch, open.Source.Attempt}
	bundle, sharing, err := s.Bundle(name, open.Source.Hash)
	if err != nil {
		return err
	}
	bundle.Wipe()
	if err := open.Follows(sharing); err != nil {
		return &approval.Failure{Detail: err.Error()}
	}
	newest, err := s.NewestProven()
	if err != nil {
		return err
	}
	if newest != nil && newest.Sharing.Plan.Epoch > name.Epoch {
		return &approval.Failure{Detail: fmt.Sprintf("it replaces the DKEK of epoch %d, and %s has seen epoch %d proven",
			name.Epoch, s.Node.Name(), newest.Sharing.Plan.Epoch)}
	}
	if kcv, known := s.kcvOf(name, sharing); !known || kcv != open.Source.KCV {
		return errors.New("node: this node has not seen the shares in force proven with this check value: reshare first")
	}
	return nil
}

// Public returns the public half of a sharing from this node's proof or share of it, or nil.
func (s *Shares) Public(name Name, hash dkek.Hash) *dkek.Sharing {
	proven, _ := s.readProof(name)
	for _, sharing := range []*dkek.Sharing{proven, s.Shares()[name].Sharing} {
		if sharing != nil && sharing.Hash() == hash {
			return sharing
		}
	}
	return nil
}

// missedRetire reports whether a sharing is of a DKEK that was retired without this node.
func (s *Shares) missedRetire(p provenSharing, row *fsm.SharingRow) bool {
	former := p.sharing.Plan.Former
	return former != nil && former.Retired && row.KCV == former.KCV && !s.hasCheckedRetire(former.KCV)
}
