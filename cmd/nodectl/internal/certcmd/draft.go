package certcmd

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/big"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// A draft holds the values that would otherwise make a certificate or CRL differ between two runs of the same
// command. An approval covers exact bytes, so while approvals are pending, the draft is stored next to the output
// file for the next run to reuse.
type draft struct {
	Format int       `json:"format"` // currently 1
	Time   time.Time `json:"time"`
	Serial []byte    `json:"serial"`
	Digest []byte    `json:"sha256"` // the hash of the to-be-signed bytes

	Basis crlBasis `json:"basis,omitzero"`
}

// A crlBasis identifies what the draft of a CRL was built from. It is zero for a certificate.
type crlBasis struct {
	Revision uint64 `json:"revision,omitempty"` // of the stored revocations
	Revoked  string `json:"revoked,omitempty"`  // a hash of the serial numbers of --revoke, if there are any
}

// A buildFunc creates a certificate or CRL from a draft, signs it with key, and returns it as DER. It is called
// several times, and must sign the same bytes for the same draft.
type buildFunc func(d draft, key crypto.Signer) ([]byte, error)

func (d draft) serial() *big.Int { return new(big.Int).SetBytes(d.Serial) }

func draftPath(out string) string { return out + ".pending" }

// isFileOutput reports whether out is a file rather than a stream, so that a draft can be stored next to it.
func isFileOutput(out string) bool { return out != "-" && !atomicfile.IsStream(out) }

// signDraft prints the certificate or CRL that build creates, signs it, and returns it as DER. If the key has an
// approval rule and out is a file, it saves the draft first. prepare receives the to-be-signed bytes before any
// signature or approval is requested, and can reject them.
func (k *signer) signDraft(
	ctx context.Context, a *cli.App, out string, basis crlBasis, build buildFunc, prepare func(tbs []byte) error,
) ([]byte, error) {
	d, tbs, err := loadOrCreateDraft(ctx, out, k, build)
	if err != nil {
		return nil, err
	}
	if err := prepare(tbs); err != nil {
		return nil, err
	}
	if err := a.PrintTable(a.Err, func(w io.Writer) { printTBS(w, "signing", tbs) }); err != nil {
		return nil, err
	}
	if k.key.Rule != nil && isFileOutput(out) {
		d.Basis = basis
		if err := d.save(out); err != nil {
			return nil, err
		}
	}
	return build(d, k)
}

// loadDraft returns the draft that a previous run saved for out. ok is false if there is no readable draft, or if its
// time differs from now by the maximum lifetime of a ceremony or more.
func loadDraft(ctx context.Context, out string) (saved draft, ok bool) {
	content, err := usage.ReadFile(ctx, draftPath(out), 1<<10, "")
	ok = isFileOutput(out) && err == nil && json.Unmarshal(content, &saved) == nil
	return saved, ok && time.Since(saved.Time).Abs() < fsm.MaxCeremonyTTL
}

// loadOrCreateDraft returns the saved draft for out, or a new one if there is none, and the to-be-signed bytes. It
// fails if the saved draft now yields different bytes, because two certificates must not share its serial number.
func loadOrCreateDraft(ctx context.Context, out string, key *signer, build buildFunc) (draft, []byte, error) {
	if saved, ok := loadDraft(ctx, out); ok {
		signed, err := captureTBS(saved, key, build)
		if sum := sha256.Sum256(signed); err != nil || bytes.Equal(sum[:], saved.Digest) {
			return saved, signed, err
		}
		return saved, nil, cli.WithHint(
			"repeat the earlier command exactly. To start again with new approvals, delete that file. Deleting it "+
				"abandons the pending certificate or revocations (see nodectl ceremony list and ceremony show)",
			fmt.Errorf("%s was left by an unfinished command with different flags or files, or by another release",
				draftPath(out)))
	}

	var serial [16]byte
	rand.Read(serial[:])
	serial[0] = serial[0]&0x7f | 0x40 // Make the number positive and exactly 16 bytes long.
	d := draft{Format: 1, Time: time.Now().UTC().Truncate(time.Second), Serial: serial[:]}
	signed, err := captureTBS(d, key, build)
	sum := sha256.Sum256(signed)
	d.Digest = sum[:]
	return d, signed, err
}

// captureTBS returns the to-be-signed bytes of a draft without contacting the cluster. It runs build with a signer
// that records its input and then fails.
func captureTBS(d draft, key *signer, build buildFunc) (tbs []byte, err error) {
	recorder := *key
	recorder.sign = func(message []byte, _ crypto.Hash) ([]byte, error) {
		tbs = message
		return nil, errors.ErrUnsupported
	}
	_, err = build(d, &recorder)
	if tbs == nil { // build failed before it called the signer
		return nil, err
	}
	return tbs, nil
}

func (d draft) save(out string) error {
	content, err := json.Marshal(d)
	if err == nil {
		err = atomicfile.Write(draftPath(out), content, 0o644)
	}
	if pathErr := (*fs.PathError)(nil); errors.As(err, &pathErr) {
		return cli.WithHint("the directory of --out must exist and be writable", err)
	}
	return err
}

// removeDraft ignores errors, because a leftover draft can only produce the same certificate again.
func removeDraft(out string) { _ = os.Remove(draftPath(out)) }
