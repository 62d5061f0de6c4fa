package share

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
)

// reportedFile has a line "EPOCH-ATTEMPT" for each sharing on which this node has signed a
// device's report. The line is written and synced before the node signs. Because of those
// reports, other nodes erase the shares that they held before. So a reported share stays until a
// later sharing is proven to this node, whatever the log says about it: a lying leader could tell
// the others that the sharing came into force, and this node that it did not.
const (
	reportedFile  = "reported"
	reportedAside = "reported-damaged"
)

// parseReported reads the file. Versions that appended to it left part of a line if they were
// interrupted, and more lines may follow it: no report was signed for that part. Anything else
// that is not a line is damage.
func parseReported(content []byte) (reported map[Name]bool, damaged bool) {
	reported = map[Name]bool{}
	for line := range strings.Lines(string(content)) {
		line = strings.TrimSuffix(line, "\n")
		if name, ok := parseSharingName("/" + line); ok {
			reported[name] = true
		} else if strings.Trim(strings.TrimSuffix(line, "-"), "0123456789") != "" {
			damaged = true
		}
	}
	return reported, damaged
}

// ReadReported reads the file. If it is damaged, ReadReported returns its content, and each share
// that is here counts as reported.
func (s *Shares) ReadReported() (damaged []byte, err error) {
	content, err := s.Node.Files().Read(reportedFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("node: reported shares: %w", err)
	}
	reported, isDamaged := parseReported(content)
	if isDamaged {
		here, err := s.Numbered(shareFolder)
		if err != nil {
			return nil, err
		}
		for _, name := range here {
			reported[name] = true
		}
		damaged = content
	}
	s.Reported = reported
	return damaged, nil
}

// openReported is ReadReported at a start. A damaged file is kept aside for people, and the file
// is written again, so that later shares do not count as reported.
func (s *Shares) openReported() error {
	damaged, err := s.ReadReported()
	if err != nil || damaged == nil {
		return err
	}
	if err = s.Node.Files().Write(reportedAside, damaged); err == nil {
		err = s.writeReported(s.Reported)
	}
	if err != nil {
		return fmt.Errorf("node: reported shares: %w", err)
	}
	s.Node.Logger().Error("shares: the record of reported shares is damaged", "reason", s.ReportedDamage())
	return nil
}

// ReportedDamage returns an error if the file was found damaged, until somebody has moved the
// damaged copy away.
func (s *Shares) ReportedDamage() error {
	if _, err := s.Node.Files().Read(reportedAside); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return fmt.Errorf("node: the file %q was damaged, and is kept as %q: this node cannot tell on which of its shares others rely, "+
		"and keeps all that were there until it has seen a later sharing proven: reshare (nodectl dkek reshare), then move %q away",
		reportedFile, reportedAside, reportedAside)
}

// writeReported replaces the file as a whole, so that no part of a line is ever left.
func (s *Shares) writeReported(reported map[Name]bool) error {
	var content strings.Builder
	for _, name := range slices.SortedFunc(maps.Keys(reported), Name.Compare) {
		content.WriteString(name.String() + "\n")
	}
	return s.Node.Files().Write(reportedFile, []byte(content.String()))
}

// Compare orders names by epoch, then by attempt.
func (s Name) Compare(other Name) int {
	return cmp.Or(cmp.Compare(s.Epoch, other.Epoch), cmp.Compare(s.Attempt, other.Attempt))
}

func (s *Shares) hasReported(name Name) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.Reported[name]
}

// NoteReport records that this node is about to sign a report on a sharing. A holder must have
// its share of exactly this sharing, because the others take the report as proof that it has. The
// exception is a sharing that this node has itself seen proven.
func (s *Shares) NoteReport(row *fsm.SharingRow) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	name := NameOf(&row.Plan)
	if row.Plan.HolderIndex(s.Node.ID()) >= 0 {
		bundle, sharing, err := s.open(name)
		if err == nil {
			bundle.Wipe()
			if sharing.Hash() != row.Hash {
				return &approval.Failure{Detail: s.occupied(name)}
			}
		} else if proven, unseen := s.readProof(name); unseen != nil || proven.Hash() != row.Hash {
			return fmt.Errorf("%w: this node reports on no share that it cannot read: reshare first (nodectl dkek reshare)", err)
		}
	}
	if s.Reported[name] {
		return nil
	}
	reported := maps.Clone(s.Reported)
	reported[name] = true
	if err := s.writeReported(reported); err != nil {
		return fmt.Errorf("node: reported shares: %w", err)
	}
	s.Reported = reported
	return nil
}

// drop erases a share of a sharing that never came into force, unless it was reported.
func (s *Shares) drop(name Name) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.Reported[name] {
		return nil
	}
	return s.remove(name)
}
