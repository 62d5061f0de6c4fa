package local

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// Resealer seals a node's files under the next seal secret. Every step may be repeated, and
// each file opens under one of the two secrets at any time. A file that opens under neither was
// damaged before: it is not changed, so that its reader reports it.
type Resealer struct {
	Files                datadir.Files
	Logger               *slog.Logger
	NodeID               dkek.NodeID
	OldSecret, NewSecret *secret.Bytes
}

// Boxes returns the boxes of one purpose under the former and the next seal secret.
func (r *Resealer) Boxes(purpose string) (former, next *secret.Box, err error) {
	if former, err = secret.NewBox(r.OldSecret, purpose); err != nil {
		return nil, nil, err
	}
	next, err = secret.NewBox(r.NewSecret, purpose)
	return former, next, err
}

// ResealAndSwapBox reseals the one file of a part and gives the part the box for it. The caller holds the
// part's lock.
func (r *Resealer) ResealAndSwapBox(purpose string, box **secret.Box, file func(*Resealer) error) error {
	_, next, err := r.Boxes(purpose)
	if err != nil {
		return err
	}
	if err := file(r); err != nil {
		return err
	}
	*box = next
	return nil
}

// ErrNeitherSecretOpens: what was sealed opens under neither of the two secrets.
var ErrNeitherSecretOpens = errors.New("it opens under neither seal secret: it was damaged before")

// ResealFile reseals one file. seal returns the new content, or nil if the file is already sealed
// under the next secret.
func (r *Resealer) ResealFile(name, purpose string, seal func(content []byte, former, next *secret.Box) ([]byte, error)) error {
	content, err := r.Files.Read(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	former, next, err := r.Boxes(purpose)
	if err != nil {
		return err
	}
	fresh, err := seal(content, former, next)
	if errors.Is(err, ErrNeitherSecretOpens) {
		r.Logger.Error("reseal: a file stays as it is", "file", name, "reason", err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if fresh == nil {
		return nil
	}
	if err := r.Files.Write(name, fresh); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	back, err := r.Files.Read(name)
	if err == nil && !bytes.Equal(back, fresh) {
		err = errors.New("what was read back is not what was written: do not trust this disk")
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// ResealData seals in next what former opens. It returns nil if that was done before.
func ResealData(sealed, context []byte, former, next *secret.Box) ([]byte, error) {
	if plain, err := next.Open(sealed, context); err == nil {
		secret.Wipe(plain)
		return nil, nil
	}
	plain, err := former.Open(sealed, context)
	if err != nil {
		return nil, ErrNeitherSecretOpens
	}
	defer secret.Wipe(plain)
	return next.Seal(plain, context), nil
}

// ResealIdentity reseals the identity file. It comes last: as long as the identity opens under the
// former secret, other files may too.
func (r *Resealer) ResealIdentity() error {
	return r.ResealFile(IdentityFile, NodeKeyPurpose, func(content []byte, former, next *secret.Box) ([]byte, error) {
		var record identityRecord
		if err := json.Unmarshal(content, &record); err != nil {
			return nil, fmt.Errorf("damaged: %w", err)
		}
		changed := false
		for _, key := range record.sealedKeys() {
			sealed, err := ResealData(*key, r.NodeID[:], former, next)
			if errors.Is(err, ErrNeitherSecretOpens) {
				return nil, errors.New("the node key opens under neither seal secret")
			}
			if err != nil {
				return nil, err
			}
			if sealed != nil {
				*key, changed = sealed, true
			}
		}
		if !changed {
			return nil, nil
		}
		fresh, err := json.MarshalIndent(record, "", "  ")
		return append(fresh, '\n'), err
	})
}
