package device

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	attestationDir = "attestations"
	// statementFilePrefix begins the name of a statement's file. The fingerprint of the public key follows.
	statementFilePrefix = attestationDir + "/key-"
	// cardChainFileID is the card's file with its certificates.
	cardChainFileID = "2F02"
	// unsignedRequestHolder is the holder in the requests that the driver and key export write. No card has signed them.
	unsignedRequestHolder = "UTKCUST00001"
	// cardReadTimeout limits the reading of all statements in a card.
	cardReadTimeout = 2 * time.Minute
)

// AttestationStore keeps what this node's devices have signed when they made keys, which they never sign again. Each
// statement is first written to a file, and from there it is committed as soon as the cluster takes it. The file stays
// until the version is destroyed, because a restore can go back to a state without the statement.
type AttestationStore struct {
	node   *local.Node
	device *Device
	wakeCh chan struct{} // of reconcile

	cardReadLock     wait.Lock
	lastReadSerial   string            // serial of the device that was read; under rescuing
	unsavedCardFiles map[string][]byte // its files, while the disk fails; under rescuing
	commitLock       wait.Lock         // so that a creation and reconcile do not both propose a statement

	mu      sync.Mutex
	files   map[string]bool // the names of the statements' files
	touched touchedSet      // versions to compare with the files

	// Only reconcile uses these.
	loaded  bool                    // the folder was listed
	basis   string                  // see attestationBasis
	pending map[fsm.VersionRef]bool // versions that have a file, and are not settled yet
}

// errStatementUnreadable is a failure that concerns only one statement.
var errStatementUnreadable = errors.New("cannot read the attestation of a key")

// statementFile is the content of a statement's file.
type statementFile struct {
	Format    string `json:"format"`
	Statement []byte `json:"statement"`
	Chain     []byte `json:"chain"`
}

func newAttestationStore(d *Device) *AttestationStore {
	return &AttestationStore{
		node: d.node, device: d, wakeCh: make(chan struct{}, 1), files: map[string]bool{},
		cardReadLock: wait.NewLock(), commitLock: wait.NewLock(), pending: map[fsm.VersionRef]bool{},
	}
}

// Attestations keeps what the device has signed about the keys that it made.
func (d *Device) Attestations() *AttestationStore { return d.attestations }

func statementFileName(public []byte) string {
	fingerprint := fsm.FingerprintOf(public)
	return fmt.Sprintf("%s%x", statementFilePrefix, fingerprint[:])
}

// Save makes the statement about a public key durable on this node.
func (a *AttestationStore) Save(public []byte, statement hsm.Attestation) error {
	content, err := json.Marshal(statementFile(statement))
	if err == nil {
		err = a.node.Files().Write(statementFileName(public), content)
	}
	if err != nil {
		return fmt.Errorf("save the attestation of a key: %w", err)
	}
	a.recordFile(statementFileName(public))
	return nil
}

func (a *AttestationStore) recordFile(name string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.files[name] = true
}

func (a *AttestationStore) hasStatement(public []byte) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.files) > 0 && a.files[statementFileName(public)]
}

// Remove removes the statement about a key that is destroyed, or was certainly not committed.
// A file that cannot be removed does no harm.
func (a *AttestationStore) Remove(public []byte) {
	if name := statementFileName(public); a.node.Files().Remove(name) == nil {
		a.mu.Lock()
		defer a.mu.Unlock()
		delete(a.files, name)
	}
}

// readStatement returns the statement about a public key, or nil if its file is missing or damaged.
func (a *AttestationStore) readStatement(public []byte) (*hsm.Attestation, error) {
	content, err := a.node.Files().Read(statementFileName(public))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, fmt.Errorf("%w: %w", errStatementUnreadable, err)
	}
	var file statementFile
	if err := json.Unmarshal(content, &file); err != nil {
		a.warnUnusableFile(statementFileName(public), err)
		return nil, nil
	}
	return new(hsm.Attestation(file)), nil
}

func (a *AttestationStore) warnUnusableFile(file string, reason error) {
	a.node.Logger().Warn("device: a file with an attestation cannot be used", "file", file, "reason", reason)
}

// saveFromCard saves the statements that are only in the device, because an older build had it make the keys. It reads each
// device once. A failure of the disk is an error, but one of the device is not: keys must stay usable, and a faulty
// device must stay erasable.
func (a *AttestationStore) saveFromCard(ctx context.Context, serial string) error {
	card, attests := a.device.rawDevice.(hsm.Attester)
	if !attests {
		return nil
	}
	if err := a.cardReadLock.Take(ctx); err != nil {
		return err
	}
	defer a.cardReadLock.Give()
	if a.lastReadSerial != serial {
		if a.unsavedCardFiles = a.readCardFiles(ctx, card, serial); ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	if err := a.saveCardFiles(a.unsavedCardFiles); err != nil {
		return fmt.Errorf("the device is not changed before its attestations are saved: %w", err)
	}
	a.unsavedCardFiles = nil
	return nil
}

// readCardFiles returns the files that a card gives in two tries. A card that is gone is read again at the next rescue.
func (a *AttestationStore) readCardFiles(ctx context.Context, card hsm.Attester, serial string) map[string][]byte {
	bounded, cancel := context.WithTimeout(ctx, cardReadTimeout)
	defer cancel()
	all := map[string][]byte{}
	files, err := card.Attestations(bounded)
	if maps.Copy(all, files); err != nil {
		files, err = card.Attestations(bounded)
		maps.Copy(all, files)
	}
	if err != nil && ctx.Err() == nil {
		a.node.Logger().Warn("device: not all of its attestations can be read", "reason", RedactPINPath(err))
	}
	if ctx.Err() == nil && !errors.Is(err, hsm.ErrGone) {
		a.lastReadSerial = serial
	}
	return all
}

// saveCardFiles saves those statements among a card's files that have no file of their own yet.
func (a *AttestationStore) saveCardFiles(files map[string][]byte) error {
	for id, content := range files {
		request, err := cvc.ParseRequest(content)
		if id == cardChainFileID || err != nil || request.Holder == unsignedRequestHolder {
			continue
		}
		public, err := MarshalPublicKey(request.Public)
		if err != nil {
			continue // no version has such a key
		}
		if saved, _ := a.readStatement(public); saved != nil {
			continue
		}
		statement := hsm.Attestation{Format: hsm.AttestationCVC, Statement: content, Chain: files[cardChainFileID]}
		if err := a.Save(public, statement); err != nil {
			return err
		}
		a.touch(touchedSet{all: true})
	}
	return nil
}

// loadDir lists the folder. Release 0.3.0 wrote all files of a card into one file there, which stays as it is.
func (a *AttestationStore) loadDir() error {
	names, err := a.node.Files().List(attestationDir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if strings.HasPrefix(name, statementFilePrefix) {
			a.recordFile(name)
			continue
		}
		var files map[string][]byte
		content, err := a.node.Files().Read(name)
		if err == nil {
			err = json.Unmarshal(content, &files)
		}
		if err != nil {
			a.warnUnusableFile(name, err)
		} else if err := a.saveCardFiles(files); err != nil {
			return err
		}
	}
	return nil
}
