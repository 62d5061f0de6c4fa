package certcmd

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/big"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// draft has all that makes the bytes of a certificate or CRL differ between two runs of one command. An
// approval is for exact bytes. So while one is missing, the draft is kept beside the output file.
type draft struct {
	Format int       `json:"format"` // 1
	Time   time.Time `json:"time"`
	Serial []byte    `json:"serial"`
	Digest []byte    `json:"sha256"` // of the bytes to be signed

	// legacyNames has the names for a draft of 0.3.0, which left their order and the authority key ID to package x509.
	legacyNames *x509.Certificate
}

// buildFunc makes a certificate or a CRL.
type buildFunc func(d draft, key crypto.Signer) ([]byte, error)

func (d draft) serial() *big.Int { return new(big.Int).SetBytes(d.Serial) }

func draftPath(out string) string { return out + ".pending" }

// isFileOutput reports whether the output is a file, beside which a draft can be kept.
func isFileOutput(out string) bool { return out != "-" && !atomicfile.IsStream(out) }

// signDraft shows what build makes, keeps the draft beside out if the key has a rule, and returns the signed result.
// prepare gets the bytes to be signed before anybody is asked.
func (k *signer) signDraft(
	ctx context.Context, a *cli.App, out string, build buildFunc, prepare func(signed []byte) error,
) ([]byte, error) {
	d, signed, err := loadOrCreateDraft(ctx, out, k, build)
	if err == nil {
		err = prepare(signed)
	}
	if err != nil {
		return nil, err
	}
	if err := a.PrintTable(a.Err, func(w io.Writer) { describe(w, "signing", signed) }); err != nil {
		return nil, err
	}
	if k.key.Rule != nil && isFileOutput(out) {
		if err := d.save(out); err != nil {
			return nil, err
		}
	}
	return build(d, k)
}

// loadDraft returns the draft of an earlier run, unless it is older than a ceremony can be.
func loadDraft(ctx context.Context, out string) (saved draft, ok bool) {
	content, err := cli.ReadFile(ctx, draftPath(out), 1<<10, "")
	ok = isFileOutput(out) && err == nil && json.Unmarshal(content, &saved) == nil
	return saved, ok && time.Since(saved.Time).Abs() < fsm.MaxCeremonyTTL
}

// loadOrCreateDraft returns the draft that an earlier run has kept, if it gives the same bytes now, and without one a new
// one. So a serial number is never in two certificates. It also returns the bytes to be signed.
func loadOrCreateDraft(ctx context.Context, out string, key *signer, build buildFunc) (draft, []byte, error) {
	if saved, ok := loadDraft(ctx, out); ok {
		for range 2 {
			signed, err := captureTBS(saved, key, build)
			if sum := sha256.Sum256(signed); err != nil || bytes.Equal(sum[:], saved.Digest) {
				return saved, signed, err
			}
			saved.legacyNames, _ = parseUnsigned(signed) // nil for a CRL
		}
		return saved, nil, cli.WithHint("repeat the earlier command exactly, or delete that file to ask for new approvals; "+
			"that drops what it would issue or revoke, which nodectl ceremony list and ceremony show tell",
			fmt.Errorf("%s is from a command with other flags or files, or from another release", draftPath(out)))
	}
	var serial [16]byte
	rand.Read(serial[:])
	serial[0] = serial[0]&0x7f | 0x40 // positive, and always of this length
	d := draft{Format: 1, Time: time.Now().UTC().Truncate(time.Second), Serial: serial[:]}
	signed, err := captureTBS(d, key, build)
	sum := sha256.Sum256(signed)
	d.Digest = sum[:]
	return d, signed, err
}

// captureTBS returns the bytes that build would have signed.
func captureTBS(d draft, key *signer, build buildFunc) (signed []byte, err error) {
	trial := *key
	trial.sign = func(message []byte, _ crypto.Hash) ([]byte, error) {
		signed = message
		return nil, errors.ErrUnsupported
	}
	if _, err = build(d, &trial); signed != nil {
		return signed, nil
	}
	return nil, err
}

func (d draft) save(out string) error {
	content, err := json.Marshal(d)
	if err == nil {
		err = atomicfile.Write(draftPath(out), content, 0o644)
	}
	if pathErr := (*fs.PathError)(nil); errors.As(err, &pathErr) {
		return cli.WithHint("the folder of --out must be there, and be yours to write to", err)
	}
	return err
}

func removeDraft(out string) { _ = os.Remove(draftPath(out)) } // one that stays gives the same certificate again
