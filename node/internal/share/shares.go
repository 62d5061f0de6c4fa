// Package share keeps this node's shares of the DKEK, and the record of those that it gave to
// others.
package share

import (
	"bytes"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// shareFolder holds one file for each share of this node, "EPOCH-ATTEMPT" in
// decimal, in dkek's share file format.
const shareFolder = "shares"

// Shares keeps this node's shares on disk and knows their condition. It gives none to others:
// only the release check does.
type Shares struct {
	Node     *local.Node
	pins     *approval.Pins
	Box      *secret.Box
	former   *secret.Box // while shares are resealed: some files still open only with it
	Releases *Releases

	mu   sync.Mutex // the files, held and bad
	held map[Name]HeldShare
	bad  map[Name]error // proofs that are damaged
	Wake chan struct{}  // asks for a look; buffered 1

	verified sync.Map      // Name to *dkek.Sharing: proofs that were read and verified
	Reported map[Name]bool // see reportedFile
}

// Name is a sharing's epoch and attempt.
type Name struct{ Epoch, Attempt uint64 }

func (s Name) String() string { return fmt.Sprintf("%d-%d", s.Epoch, s.Attempt) }

// File returns the path of the share's file in the data folder.
func (s Name) File() string { return shareFolder + "/" + s.String() }

// NameOf returns the name of a share of the sharing with this plan.
func NameOf(plan *dkek.Plan) Name { return Name{plan.Epoch, plan.Attempt} }

func parseSharingName(file string) (Name, bool) {
	epoch, attempt, found := strings.Cut(file[strings.LastIndexByte(file, '/')+1:], "-")
	e, err1 := strconv.ParseUint(epoch, 10, 64)
	a, err2 := strconv.ParseUint(attempt, 10, 64)
	name := Name{e, a}
	return name, found && err1 == nil && err2 == nil && strings.HasSuffix(file, "/"+name.String())
}

// HeldShare is what the last look at a share's file found.
type HeldShare struct {
	Sharing *dkek.Sharing // nil where err is not
	Err     error
}

// Open unseals and checks every share.
func Open(n *local.Node, pins *approval.Pins, releases *Releases) (*Shares, error) {
	box, err := n.Box(dkek.SealPurpose)
	if err != nil {
		return nil, err
	}
	s := &Shares{Node: n, pins: pins, Releases: releases, Box: box, Wake: make(chan struct{}, 1)}
	if err := s.openReported(); err != nil {
		return nil, err
	}
	return s, s.Check()
}

// Check unseals every share and compares it with its commitments, and reads every proof. A bad
// share is remembered as bad, and is not deleted for that.
func (s *Shares) Check() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.checkProofs(); err != nil {
		return err
	}
	files, err := s.Node.Files().List(shareFolder)
	if err != nil {
		return fmt.Errorf("node: shares: %w", err)
	}
	s.held = make(map[Name]HeldShare)
	for _, file := range files {
		name, ok := parseSharingName(file)
		if !ok {
			s.Node.Logger().Warn("shares: there is a file in their folder that is no share", "file", file)
			continue
		}
		bundle, sharing, err := s.open(name)
		if err != nil {
			s.Node.Logger().Error("shares: a share is bad: see nodectl dkek status", "share", name, "reason", err)
		} else {
			bundle.Wipe()
		}
		s.held[name] = HeldShare{sharing, err}
	}
	return nil
}

// open reads and unseals a share; the caller wipes it.
func (s *Shares) open(name Name) (*dkek.Bundle, *dkek.Sharing, error) {
	content, err := s.Node.Files().Read(name.File())
	if err != nil {
		return nil, nil, fmt.Errorf("node: share %s: %w", name, err)
	}
	file, err := dkek.ParseShareFile(content)
	if err != nil {
		return nil, nil, fmt.Errorf("node: share %s: %w", name, err)
	}
	plan := &file.Sharing.Plan
	if cluster := s.Node.Cluster(); file.Holder != s.Node.ID() || NameOf(plan) != name || cluster != (dkek.ClusterID{}) && plan.Cluster != cluster {
		return nil, nil, fmt.Errorf("node: share %s: the file is of cluster %v, holder %v, epoch %d, attempt %d: put each share back to its holder",
			name, plan.Cluster, file.Holder, plan.Epoch, plan.Attempt)
	}
	bundle, err := file.Open(s.Box)
	if err != nil && s.former != nil {
		bundle, err = file.Open(s.former)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("node: share %s: %w", name, err)
	}
	return bundle, file.Sharing, nil
}

// Bundle returns this node's share of the sharing with this hash; the caller
// wipes it.
func (s *Shares) Bundle(name Name, hash dkek.Hash) (*dkek.Bundle, *dkek.Sharing, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	bundle, sharing, err := s.open(name)
	if err == nil && sharing.Hash() != hash {
		bundle.Wipe()
		err = &dkek.ShareError{Op: "open share file", Holder: s.Node.ID(), Reason: dkek.WrongSharing}
	}
	if err != nil {
		s.Look()
		return nil, nil, err
	}
	return bundle, sharing, nil
}

// hasSpace refuses a share if this node has another one of the same epoch. A share on which others
// may rely stays, even if the new one has the same number: a lying leader can give one number to
// two sharings, and so can a leader that does not know the first one after a restore. s.mu is
// held.
func (s *Shares) hasSpace(name Name, hash dkek.Hash) error {
	for other, held := range s.held {
		if other.Epoch != name.Epoch || other == name && held.Err == nil && held.Sharing.Hash() == hash {
			continue
		}
		if _, err := s.readProof(other); err == nil || s.Reported[other] {
			return &approval.Failure{Detail: s.occupied(other)}
		}
		if other != name { // it goes as soon as the log says that it was dropped
			return errors.New("node: " + s.occupied(other))
		}
	}
	return nil
}

// occupied says what to do about a share that is in the way of another one.
func (s *Shares) occupied(by Name) string {
	node := s.Node.Name()
	return fmt.Sprintf("%s has share %s of another sharing, and a node keeps one share of an epoch: "+
		"reshare without %s (nodectl dkek reshare --holder NODE, for each of the other holders), and then with it", node, by, node)
}

// Keep stores a share. When it returns nil the file is synced and renamed, its
// folder is synced, and what was read back has been unsealed and compared.
func (s *Shares) Keep(sharing *dkek.Sharing, bundle *dkek.Bundle) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	name := NameOf(&sharing.Plan)
	if err := s.hasSpace(name, sharing.Hash()); err != nil {
		return err
	}
	content, err := bundle.SealAtRest(s.Box, sharing)
	if err != nil {
		return err
	}
	if err := s.Node.Files().Write(name.File(), content); err != nil {
		return fmt.Errorf("node: share %s: %w", name, err)
	}
	back, err := s.Node.Files().Read(name.File())
	if err == nil && !bytes.Equal(back, content) {
		err = errors.New("what was read back is not what was written: do not trust this disk")
	}
	if err != nil {
		return fmt.Errorf("node: share %s: %w", name, err)
	}
	again, err := dkek.OpenAtRest(s.Box, back, sharing, s.Node.ID())
	if err != nil {
		return fmt.Errorf("node: share %s: read back: %w", name, err)
	}
	again.Wipe()
	s.held[name] = HeldShare{Sharing: sharing}
	return nil
}

// erase deletes a share's file. The caller has checked that it may go.
func (s *Shares) erase(name Name) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.remove(name)
}

// remove is erase; s.mu is held.
func (s *Shares) remove(name Name) error {
	if err := s.Node.Files().Remove(name.File()); err != nil {
		return fmt.Errorf("node: share %s: erase: %w", name, err)
	}
	delete(s.held, name)
	return nil
}

// Shares returns this node's shares with their condition.
func (s *Shares) Shares() map[Name]HeldShare {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := make(map[Name]HeldShare, len(s.held))
	for name, held := range s.held {
		out[name] = held
	}
	return out
}

// Numbered returns the sharings that have a file in a folder.
func (s *Shares) Numbered(folder string) ([]Name, error) {
	files, err := s.Node.Files().List(folder)
	if err != nil {
		return nil, fmt.Errorf("node: %s: %w", folder, err)
	}
	var names []Name
	for _, file := range files {
		if name, ok := parseSharingName(file); ok {
			names = append(names, name)
		}
	}
	return names, nil
}

// Look asks for a check of the shares soon.
func (s *Shares) Look() {
	select {
	case s.Wake <- struct{}{}:
	default:
	}
}

// ResealShares seals the files of the shares again, under the next secret.
func ResealShares(r *local.Resealing) error {
	names, err := r.Files.List(shareFolder)
	if err != nil {
		return fmt.Errorf("%s: %w", shareFolder, err)
	}
	for _, name := range names {
		if err := r.File(name, dkek.SealPurpose, sealShareAgain); err != nil {
			return err
		}
	}
	return nil
}

func sealShareAgain(content []byte, former, next *secret.Box) ([]byte, error) {
	file, err := dkek.ParseShareFile(content)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", local.ErrNeither, err)
	}
	if bundle, err := file.Open(next); err == nil {
		bundle.Wipe()
		return nil, nil
	}
	bundle, err := file.Open(former)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", local.ErrNeither, err)
	}
	defer bundle.Wipe()
	return bundle.SealAtRest(next, file.Sharing)
}

// Reseal seals every share under the next secret. There are several files. After a failure, some
// are sealed under the one secret and some under the other, and both can be opened.
func (s *Shares) Reseal(with *local.Resealing) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	former, next, err := with.Boxes(dkek.SealPurpose)
	if err != nil {
		return err
	}
	s.Box, s.former = next, former
	if err := ResealShares(with); err != nil {
		return err
	}
	s.former = nil
	return nil
}
