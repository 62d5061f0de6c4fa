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
	// attestationDir is the subdirectory of the node's data directory that holds the statements, in
	// which cards attest that they generated a key. See [AttestationStore].
	attestationDir = "attestations"

	// statementFilePrefix is followed by the hexadecimal fingerprint of a public key to form the name
	// of the file with that key's statement.
	statementFilePrefix = attestationDir + "/key-"

	// cardChainFileID identifies the file inside a card that holds the card's own certificate chain.
	cardChainFileID = "2F02"

	// unsignedRequestHolder is the subject (the certificate holder) of the certificate requests that
	// this program itself writes, in its card driver and in a key export. They have the format of a
	// statement, but no card has signed them, so they are not saved.
	unsignedRequestHolder = "UTKCUST00001"

	// cardReadTimeout limits the time spent reading all statements from a card.
	cardReadTimeout = 2 * time.Minute
)

// An AttestationStore preserves the attestations of the keys that this node's devices have generated.
//
// When a card generates a key pair, it signs a statement, in the form of a certificate request, which
// attests that the key originated in the card. The card never signs that statement again, so it must
// not be lost. The store first writes each statement to a file, and commits it to the replicated
// state as soon as the cluster accepts it. The file is retained until the key version is destroyed,
// because a restore from a backup can return the cluster to a state without the statement.
//
// "Statement" and "attestation" mean the same thing here. A statement reaches the store in two ways.
// The code that generates a key passes it to [AttestationStore.Save]. A card can also hold statements
// in files of its own, which [AttestationStore.saveFromCard] copies to disk.
type AttestationStore struct {
	node   *local.Node
	device *Device
	wakeCh chan struct{} // wakes the background task, [AttestationStore.reconcile]

	cardReadLock     wait.Lock         // guards the following two fields
	lastReadSerial   string            // serial number of the last card that saveFromCard has read
	unsavedCardFiles map[string][]byte // files from the last read of a card, until they are saved to disk

	// commitLock keeps a key creation and the background task from proposing the same statement.
	commitLock wait.Lock

	mu      sync.Mutex      // guards the following two fields
	files   map[string]bool // names of the statement files on disk
	touched touchedSet      // versions that the background task has to examine

	// These fields are owned by the background task.
	dirLoaded bool                    // whether loadDir has succeeded
	pending   map[fsm.VersionRef]bool // versions whose statement may have to be committed or removed

	// lastAcceptanceSummary summarises the parts of the replicated state that determine whether the cluster
	// accepts statements. When the summary changes, the background task examines all versions again.
	lastAcceptanceSummary string
}

// errStatementUnreadable is returned if the file of one statement cannot be read. Other statements
// can still be processed.
var errStatementUnreadable = errors.New("cannot read the attestation of a key")

// statementFile is the JSON encoding of an [hsm.Attestation] on disk.
type statementFile struct {
	Format    string `json:"format"`
	Statement []byte `json:"statement"`
	Chain     []byte `json:"chain"`
}

func newAttestationStore(d *Device) *AttestationStore {
	return &AttestationStore{
		node:         d.node,
		device:       d,
		wakeCh:       make(chan struct{}, 1),
		files:        map[string]bool{},
		cardReadLock: wait.NewLock(),
		commitLock:   wait.NewLock(),
		pending:      map[fsm.VersionRef]bool{},
	}
}

// Attestations returns the device's attestation store.
func (d *Device) Attestations() *AttestationStore { return d.attestations }

// statementFileName returns the name of the file for the statement about a DER-encoded public key.
func statementFileName(public []byte) string {
	fingerprint := fsm.FingerprintOf(public)
	return fmt.Sprintf("%s%x", statementFilePrefix, fingerprint[:])
}

// Save writes the statement about a DER-encoded public key to the node's disk. See also
// [AttestationStore.Commit].
func (a *AttestationStore) Save(public []byte, statement hsm.Attestation) error {
	content, err := json.Marshal(statementFile(statement))
	if err != nil {
		return fmt.Errorf("cannot save the attestation of a key: %w", err)
	}
	if err := a.node.Files().Write(statementFileName(public), content); err != nil {
		return fmt.Errorf("cannot save the attestation of a key: %w", err)
	}
	a.recordFile(statementFileName(public))
	return nil
}

// recordFile records that a statement file exists.
func (a *AttestationStore) recordFile(name string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.files[name] = true
}

// hasStatement reports whether a statement file is recorded for a public key. It does not access
// the disk.
func (a *AttestationStore) hasStatement(public []byte) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	// The length check avoids hashing the key on a node that has no statements.
	return len(a.files) > 0 && a.files[statementFileName(public)]
}

// Remove deletes the statement about a key that is destroyed or is known not to have been committed.
// It ignores a failure, because a leftover file does no harm.
func (a *AttestationStore) Remove(public []byte) {
	name := statementFileName(public)
	if err := a.node.Files().Remove(name); err != nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.files, name)
}

// readStatement returns the saved statement about a public key. It returns nil and no error if the
// file is missing or cannot be decoded, since retrying would not help.
func (a *AttestationStore) readStatement(public []byte) (*hsm.Attestation, error) {
	content, err := a.node.Files().Read(statementFileName(public))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errStatementUnreadable, err)
	}
	var file statementFile
	if err := json.Unmarshal(content, &file); err != nil {
		a.warnUnusableFile(statementFileName(public), err)
		return nil, nil
	}
	return new(hsm.Attestation(file)), nil
}

func (a *AttestationStore) warnUnusableFile(name string, err error) {
	a.node.Logger().Warn("device: ignoring an unusable key attestation file; the key itself is not affected",
		"file", name, "reason", err)
}

// saveFromCard saves the statements that exist only in the card, whose serial number is given. They
// would be lost with their keys, so it is called before a key is deleted or a card with a DKEK is
// erased.
//
// A card is normally read only once. As long as the serial number stays the same, later calls only
// retry saving the files that could not be written to disk.
//
// It returns an error if the statements cannot be written to disk, or if ctx is done. A failure of
// the card is only logged, because keys must remain usable and a faulty card must remain erasable.
func (a *AttestationStore) saveFromCard(ctx context.Context, serial string) error {
	card, ok := a.device.rawDevice.(hsm.Attester)
	if !ok {
		return nil
	}
	if err := a.cardReadLock.Acquire(ctx); err != nil {
		return err
	}
	defer a.cardReadLock.Release()

	if a.lastReadSerial != serial {
		a.unsavedCardFiles = a.readCardFiles(ctx, card, serial)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	if err := a.saveCardFiles(a.unsavedCardFiles); err != nil {
		return fmt.Errorf("the device cannot be modified until its key attestations are saved: %w", err)
	}
	a.unsavedCardFiles = nil
	return nil
}

// readCardFiles returns as many of a card's attestation files as it can read in two attempts, by file
// ID. It sets a.lastReadSerial, so that the card is not read again even if some files were unreadable.
// The field is left unchanged if the card was unavailable or ctx is done. The caller must hold
// a.cardReadLock.
func (a *AttestationStore) readCardFiles(ctx context.Context, card hsm.Attester, serial string) map[string][]byte {
	readCtx, cancel := context.WithTimeout(ctx, cardReadTimeout)
	defer cancel()

	// A failed attempt can still return some of the files.
	all := map[string][]byte{}
	files, err := card.Attestations(readCtx)
	maps.Copy(all, files)
	if err != nil {
		files, err = card.Attestations(readCtx)
		maps.Copy(all, files)
	}

	if err != nil && ctx.Err() == nil {
		a.node.Logger().Warn("device: cannot read some key attestations from the card; "+
			"those keys still work, but may have no attestation", "reason", RedactPINPath(err))
	}
	if ctx.Err() == nil && !errors.Is(err, hsm.ErrGone) {
		a.lastReadSerial = serial
	}
	return all
}

// saveCardFiles saves the statements among a card's files, except those that are already on disk.
// files maps the ID of each file to its content.
func (a *AttestationStore) saveCardFiles(files map[string][]byte) error {
	for id, content := range files {
		request, err := cvc.ParseRequest(content)
		if id == cardChainFileID || err != nil || request.Holder == unsignedRequestHolder {
			continue // not a statement
		}
		public, err := MarshalPublicKey(request.Public)
		if err != nil {
			continue // the cluster cannot have a key that it cannot encode
		}
		if saved, _ := a.readStatement(public); saved != nil {
			continue
		}

		statement := hsm.Attestation{Format: hsm.AttestationCVC, Statement: content, Chain: files[cardChainFileID]}
		if err := a.Save(public, statement); err != nil {
			return err
		}
		// The statement's version is not known here, so the background task has to search for it.
		a.touch(touchedSet{all: true})
	}
	return nil
}

// loadDir records the statement files that exist in attestationDir.
//
// Release 0.3.0 wrote all files of a card into a single JSON file in that directory. loadDir saves
// the statements from such a file individually, and leaves the file itself in place.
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

		content, err := a.node.Files().Read(name)
		if err != nil {
			a.warnUnusableFile(name, err)
			continue
		}
		var cardFiles map[string][]byte
		if err := json.Unmarshal(content, &cardFiles); err != nil {
			a.warnUnusableFile(name, err)
			continue
		}
		if err := a.saveCardFiles(cardFiles); err != nil {
			return err
		}
	}
	return nil
}
