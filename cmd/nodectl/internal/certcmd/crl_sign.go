package certcmd

import (
	"bytes"
	"context"
	"crypto"
	"crypto/sha256"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/crl"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
)

// SignAndWrite signs the certificate revocation list (CRL) with the key version ref, and writes it to the output
// passed to [ReadRevocations].
func (r *Revocations) SignAndWrite(ctx context.Context, s *cli.Session, ref string, validFor time.Duration) error {
	key, err := findSigner(ctx, s, ref)
	if err != nil {
		return err
	}
	return r.sign(ctx, s.App, key, validFor)
}

// maxCRLAttempts limits how often a CRL is signed again because others have signed one in the meantime.
const maxCRLAttempts = 20

var errOutputChanged = errors.New("the output file has changed since it was read")

// sign signs, records and writes the CRL. If someone else signs one first, sign starts again with their revocations.
func (r *Revocations) sign(ctx context.Context, a *cli.App, key *signer, validFor time.Duration) error {
	for attempt := 1; ; attempt++ {
		stored, err := key.fetchRevocations(ctx)
		if err != nil {
			return err
		}
		if err := r.mergeWithStored(ctx, key, *stored); err != nil {
			return err
		}
		printWarnings(a, r.Warnings)
		basis := r.basis(stored.Revision)
		if saved, ok := loadDraft(ctx, r.out); ok && basis.supersedes(saved.Basis) {
			a.Infof("note: another CRL was signed after %s was saved, so this one needs new approvals", draftPath(r.out))
			removeCRLDraft(r.out)
		}

		err = r.signOnce(ctx, a, key, basis, validFor)
		if err == nil {
			r.noteOtherVersions(a, key, stored)
		}
		isOvertaken := errors.Is(err, &api.Error{Code: api.CodeConflict}) || errors.Is(err, errOutputChanged)
		if !isOvertaken || attempt == maxCRLAttempts {
			return err
		}
		a.Infof("note: another CRL was signed in the meantime: starting again with its revocations")
		removeCRLDraft(r.out)
	}
}

func (r *Revocations) basis(revision uint64) crlBasis {
	var serials []byte
	for _, c := range r.revoked {
		serials = fmt.Appendf(serials, "%x ", c.serial)
	}
	if serials == nil {
		return crlBasis{Revision: revision}
	}
	return crlBasis{Revision: revision, Revoked: fmt.Sprintf("%x", sha256.Sum256(serials))}
}

// supersedes reports whether a draft with the basis old is outdated, and has no pending revocations that b omits.
func (b crlBasis) supersedes(old crlBasis) bool {
	return old.Revision != b.Revision && (old.Revoked == "" || old.Revoked == b.Revoked)
}

// noteOtherVersions names the other versions of key whose published CRLs do not have the new revocations.
func (r *Revocations) noteOtherVersions(a *cli.App, key *signer, stored *api.Revocations) {
	for _, version := range stored.Versions {
		if version != key.version.Number && len(r.revoked) > 0 {
			a.Infof("note: %s@%d has a CRL too: sign and publish that one again", key.key.Name, version)
		}
	}
}

// signOnce signs, records and writes the CRL in r.Builder. Its number is at least the Unix time.
//
// If the key has an approval rule, the signature requires a ceremony, which approves exact bytes. The time therefore
// comes from a [draft], which is saved next to the output file so that a later run can build the same CRL.
func (r *Revocations) signOnce(
	ctx context.Context, a *cli.App, key *signer, basis crlBasis, validFor time.Duration,
) error {
	algorithm := certs.AlgorithmFor(key.public)
	signsWholeMessage := algorithm.Hash == 0 // Ed25519
	build := func(d draft, key crypto.Signer) ([]byte, error) {
		number, thisUpdate, nextUpdate := d.Time.Unix(), d.Time.Add(-clockSkew), d.Time.Add(validFor)
		tbs, err := r.MarshalTBS(r.issuer, algorithm.DER, number, thisUpdate, nextUpdate)
		if signsWholeMessage && len(tbs) > api.MaxMessage {
			err = fmt.Errorf("the CRL is %d bytes long, but an Ed25519 key signs at most %d", len(tbs), api.MaxMessage)
		}
		if err != nil {
			return nil, cli.WithHint("leave the expired certificates out of an index.txt that you pass; "+
				"if the recorded revocations are too many, move the CA to another key", err)
		}
		return certs.Sign(key, tbs)
	}
	// signDraft calls prepareReview with the to-be-signed bytes (tbs) before it requests the signature. Approvers
	// need a separate file only if the key has an approval rule and tbs is too large to attach to the ceremony.
	prepareReview := func(tbs []byte) error {
		if key.key.Rule == nil || len(tbs) <= api.MaxAttached {
			return nil
		}
		return r.writeForApprovers(a, crl.MarshalUnsigned(tbs, algorithm.DER))
	}
	der, err := key.signDraft(ctx, a, r.out, basis, build, prepareReview)
	if err != nil {
		return err
	}
	if err := key.record(ctx, a, api.KeySignedRequest{CRL: der, Revision: basis.Revision}); err != nil {
		return err
	}

	if current, err := r.readOutput(ctx); err != nil {
		return err
	} else if !bytes.Equal(current, r.oldOutput) {
		return errOutputChanged
	}
	if err := key.writeResult(a, r.out, "crl", "X509 CRL", der); err != nil {
		return err
	}
	removeCRLDraft(r.out)
	return nil
}

func unsignedPath(out string) string { return draftPath(out) + ".unsigned" }

// writeForApprovers writes an unsigned CRL that is too large to attach to a ceremony into a file, so that the
// approvers can review it. If the output is a stream, it only prints a warning.
func (r *Revocations) writeForApprovers(a *cli.App, der []byte) error {
	if !isFileOutput(r.out) {
		a.Infof("warning: the CRL is too large to attach to the ceremony, so approvers see only its digest; " +
			"pass --out FILE to get a file that they can review")
		return nil
	}
	path := unsignedPath(r.out)
	if err := a.WriteOutput(path, pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: der}), 0o644); err != nil {
		return err
	}
	a.Infof("note: the CRL is too large to attach to the ceremony: send the approvers %s, "+
		"which they pass to nodectl approve ID --file FILE", path)
	return nil
}

// removeCompletedDraft removes the draft for out if signedCRL was built from that draft. Such a draft remains when a
// run is killed just after writing its CRL.
func removeCompletedDraft(ctx context.Context, out string, signedCRL []byte) {
	tbs, _ := tobesigned.SignedPart(signedCRL)
	sum := sha256.Sum256(tbs)
	if saved, ok := loadDraft(ctx, out); ok && bytes.Equal(saved.Digest, sum[:]) {
		removeCRLDraft(out)
	}
}

func removeCRLDraft(out string) {
	_ = os.Remove(unsignedPath(out)) // The file exists only for a large CRL.
	removeDraft(out)
}
