package local

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// A Resealer re-encrypts a node's files when its seal secret is changed.
//
// Each kind of file is sealed (encrypted) with its own [secret.Box], which is derived from the seal
// secret and a purpose string. Each component uses the Resealer on the files that it owns.
//
// Resealing can be interrupted by a crash and run again. Every step is idempotent, and at any
// moment each file can be decrypted with either the old or the new secret. A file that neither
// secret decrypts must have been damaged beforehand. It is left unchanged, so that its owner
// reports the damage. The exception is the identity file, whose damage makes the reseal fail.
type Resealer struct {
	Files                datadir.Files
	Logger               *slog.Logger
	NodeID               dkek.NodeID   // authenticated as additional data in sealed files
	OldSecret, NewSecret *secret.Bytes // the seal secrets before and after the change
}

// Boxes returns the boxes for the given purpose under the old and the new seal secret.
func (r *Resealer) Boxes(purpose string) (oldBox, newBox *secret.Box, err error) {
	if oldBox, err = secret.NewBox(r.OldSecret, purpose); err != nil {
		return nil, nil, err
	}
	newBox, err = secret.NewBox(r.NewSecret, purpose)
	return oldBox, newBox, err
}

// ResealAndSwapBox reseals the file of a running component that holds its box in *box. It calls
// resealFile and, if that succeeds, sets *box to the box for purpose under the new secret.
//
// The caller must hold the component's lock, so that the file and the box change together.
func (r *Resealer) ResealAndSwapBox(purpose string, box **secret.Box, resealFile func(*Resealer) error) error {
	_, newBox, err := r.Boxes(purpose)
	if err != nil {
		return err
	}
	if err := resealFile(r); err != nil {
		return err
	}
	*box = newBox
	return nil
}

// ErrNeitherSecretOpens indicates that sealed data can be decrypted with neither the old nor the
// new seal secret.
var ErrNeitherSecretOpens = errors.New("neither the old nor the new seal secret decrypts the file: it is damaged")

// ResealFile reseals the named file, if it exists.
//
// It calls reseal with the file's content and the two boxes for purpose. That function returns the
// new content, or nil if the file is already sealed under the new secret. If its error matches
// [ErrNeitherSecretOpens], ResealFile logs the error, leaves the file unchanged and returns nil.
func (r *Resealer) ResealFile(name, purpose string,
	reseal func(content []byte, oldBox, newBox *secret.Box) ([]byte, error)) error {
	content, err := r.Files.Read(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}

	oldBox, newBox, err := r.Boxes(purpose)
	if err != nil {
		return err
	}
	resealed, err := reseal(content, oldBox, newBox)
	if errors.Is(err, ErrNeitherSecretOpens) {
		r.Logger.Error("reseal: skipped a file that was already damaged; it remains unreadable, so "+
			hints.For(cause.FileStillDamaged),
			"file", name, "reason", err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if resealed == nil {
		return nil
	}

	if err := r.writeAndVerify(name, resealed); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// writeAndVerify writes the named file and reads it back, so that a faulty disk is noticed before the reseal
// is reported as complete.
func (r *Resealer) writeAndVerify(name string, content []byte) error {
	if err := r.Files.Write(name, content); err != nil {
		return err
	}
	readBack, err := r.Files.Read(name)
	if err != nil {
		return err
	}
	if !bytes.Equal(readBack, content) {
		return errors.New("the data read back differs from the data written: do not trust this disk")
	}
	return nil
}

// ResealData decrypts sealed with oldBox and returns it encrypted with newBox, using the same
// additional data. It returns nil, nil if sealed is already encrypted with newBox, and
// [ErrNeitherSecretOpens] if neither box can decrypt it.
func ResealData(sealed, additionalData []byte, oldBox, newBox *secret.Box) ([]byte, error) {
	if plaintext, err := newBox.Open(sealed, additionalData); err == nil {
		secret.Wipe(plaintext)
		return nil, nil
	}
	plaintext, err := oldBox.Open(sealed, additionalData)
	if err != nil {
		return nil, ErrNeitherSecretOpens
	}
	defer secret.Wipe(plaintext)
	return newBox.Seal(plaintext, additionalData), nil
}

// ResealIdentity reseals [IdentityFile], which holds the node key. While that key is being replaced,
// the file can also hold the next or the previous one.
//
// ResealIdentity must be called after all other files have been resealed. An identity file under the
// new secret then proves that no file still needs the old secret.
func (r *Resealer) ResealIdentity() error {
	return r.ResealFile(IdentityFile, NodeKeyPurpose, func(content []byte, oldBox, newBox *secret.Box) ([]byte, error) {
		var record identityRecord
		if err := json.Unmarshal(content, &record); err != nil {
			return nil, fmt.Errorf("the file is damaged: %w", err)
		}

		changed := false
		for _, key := range record.sealedKeys() {
			resealed, err := ResealData(*key, r.NodeID[:], oldBox, newBox)
			if errors.Is(err, ErrNeitherSecretOpens) {
				// Do not wrap err, or ResealFile would skip the file and report success. The node
				// cannot start without its key.
				return nil, errors.New("neither the old nor the new seal secret decrypts the node key: " +
					"check that the old secret is this node's")
			}
			if err != nil {
				return nil, err
			}
			if resealed != nil {
				*key = resealed
				changed = true
			}
		}
		if !changed {
			return nil, nil
		}

		encoded, err := json.MarshalIndent(record, "", "  ")
		return append(encoded, '\n'), err
	})
}
