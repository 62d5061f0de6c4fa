package share

import (
	"bytes"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// This file reads and writes a single share file. The texts of its errors can be committed to the replicated state: see
// [Store.proposeHealth].

// readFileLocked reads a share file, and checks that it belongs to this node and matches its name.
func (s *Store) readFileLocked(name Name) (*dkek.ShareFile, error) {
	content, err := s.Node.Files().Read(name.Path())
	if err != nil {
		return nil, fmt.Errorf("node: share %s: %w", name, err)
	}
	file, err := dkek.ParseShareFile(content)
	if err != nil {
		return nil, fmt.Errorf("node: share %s: %w", name, err)
	}
	plan := &file.Sharing.Plan
	cluster := s.Node.ClusterID() // zero during start-up, and while the node is in no cluster
	wrongCluster := cluster != (dkek.ClusterID{}) && plan.Cluster != cluster
	if wrongCluster || file.Holder != s.Node.ID() || NameOf(plan) != name {
		return nil, fmt.Errorf("node: share %s: the file is of cluster %v, holder %v, epoch %d, attempt %d: "+
			"return each share file to its owner",
			name, plan.Cluster, file.Holder, plan.Epoch, plan.Attempt)
	}
	return file, nil
}

// openWithEither decrypts with the current seal secret and, during a reseal, falls back to the previous one. The caller
// must hold s.mu.
func openWithEither[T any](s *Store, open func(*secret.Box) (T, error)) (T, error) {
	opened, err := open(s.Box)
	if err != nil && s.previousBox != nil {
		return open(s.previousBox)
	}
	return opened, err
}

// unsealLocked reads and decrypts a share, which the caller must wipe. The error can wrap [ErrWithheld].
func (s *Store) unsealLocked(name Name) (*dkek.Share, *dkek.Sharing, error) {
	file, err := s.readFileLocked(name)
	if err != nil {
		return nil, nil, err
	}
	var share *dkek.Share
	if file.IsRemainder() {
		share, err = s.completeLocked(file)
	} else {
		share, err = openWithEither(s, file.Open)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("node: share %s: %w", name, err)
	}
	return share, file.Sharing, nil
}

// inspectLocked reads and decrypts a share file, and describes its content. A remainder counts as a usable share.
func (s *Store) inspectLocked(name Name) HeldShare {
	file, err := s.readFileLocked(name)
	if err != nil {
		return HeldShare{Err: err}
	}
	held, err := s.describeLocked(file)
	if err != nil {
		return HeldShare{Err: fmt.Errorf("node: share %s: %w", name, err)}
	}
	return held
}

func (s *Store) describeLocked(file *dkek.ShareFile) (HeldShare, error) {
	held := HeldShare{Sharing: file.Sharing}
	if file.IsRemainder() {
		remainder, err := openWithEither(s, file.OpenRemainder)
		if err != nil {
			return held, err
		}
		defer remainder.Wipe()
		held.SoleKCV, held.Withheld, held.hasFallback = file.WithheldKCV, true, remainder.HasFallback()
		return held, nil
	}

	share, err := openWithEither(s, file.Open)
	if err != nil {
		return held, err
	}
	defer share.Wipe()
	if file.Sharing.Plan.Threshold == 1 {
		key, remainder, err := share.Split(file.Sharing)
		if err != nil {
			return held, err
		}
		held.SoleKCV = dkek.KCVOf(key)
		key.Wipe()
		remainder.Wipe()
	}
	return held, nil
}

// writeLocked writes a share file durably, and then reads it back, compares it and decrypts it.
func (s *Store) writeLocked(name Name, content []byte) error {
	if err := s.Node.Files().Write(name.Path(), content); err != nil {
		return fmt.Errorf("node: share %s: %w", name, err)
	}
	readBack, err := s.Node.Files().Read(name.Path())
	if err != nil {
		return fmt.Errorf("node: share %s: %w", name, err)
	}
	if !bytes.Equal(readBack, content) {
		return fmt.Errorf("node: share %s: the data read back differs from the data written: "+
			"do not trust this disk", name)
	}
	file, err := dkek.ParseShareFile(readBack)
	if err != nil {
		return fmt.Errorf("node: share %s: read back: %w", name, err)
	}
	held, err := s.describeLocked(file)
	if err != nil {
		return fmt.Errorf("node: share %s: read back: %w", name, err)
	}
	s.held[name] = held
	return nil
}
