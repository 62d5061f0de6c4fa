package keycmd

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

const (
	bundleFormat = "keycustodian-attestation/1"
	// maxAttestFileSize is the size limit, in bytes, of a root certificate or bundle file.
	maxAttestFileSize = 256 << 10

	// vendorRootSHA256 is the fingerprint of DESRCACC100001, CardContact's root certificate for SmartCard-HSMs.
	vendorRootSHA256 = "453a391015c5fbb60116c838ed613591828bf62ac8a1aca276ce4e60525ec3e3"

	rootHint   = "pass the vendor's root certificate, such as DESRCACC100001; to get it, see docs/tasks/attestation.md"
	bundleHint = "pass the file that nodectl key attest --out wrote"
	publicHint = "pass a public key, a certificate or a certificate request, in PEM or DER"
)

// A bundle is the JSON file with which an auditor can verify an attestation without access to the cluster.
type bundle struct {
	Format string `json:"format"`
	api.Attestation
}

func writeBundle(a *cli.App, path string, claim api.Attestation) error {
	content, err := json.MarshalIndent(bundle{bundleFormat, claim}, "", "  ")
	if err != nil {
		return err
	}
	return a.WriteOutput(path, append(content, '\n'), 0o644)
}

func readBundle(ctx context.Context, a *cli.App, path string) (api.Attestation, error) {
	return readParsed(ctx, a, path, maxAttestFileSize, bundleHint, parseBundle)
}

func readRoot(ctx context.Context, a *cli.App, path string) (*cvc.Root, error) {
	return readParsed(ctx, a, path, maxAttestFileSize, rootHint, parseRoot)
}

func readExpectedKey(ctx context.Context, a *cli.App, path string) ([]byte, error) {
	return readParsed(ctx, a, path, certs.MaxFile, publicHint, parseExpectedKey)
}

// readParsed reads and parses a file of at most maxSize bytes. The error includes hint if the file is too large or
// cannot be parsed.
func readParsed[T api.Attestation | *cvc.Root | []byte](
	ctx context.Context, a *cli.App, path string, maxSize int64, hint string, parse func([]byte) (T, error),
) (parsed T, err error) {
	content, err := a.ReadInput(ctx, path, maxSize, hint)
	if err != nil {
		return parsed, err
	}
	if parsed, err = parse(content); err != nil {
		err = cli.WithHint(hint, fmt.Errorf("%s: %s", path, trimPackagePrefix(err)))
	}
	return parsed, err
}

func parseBundle(content []byte) (api.Attestation, error) {
	var b bundle
	if err := textfile.JSON(content, &b, false /* strict */); err != nil {
		return api.Attestation{}, err
	}
	if b.Format != bundleFormat || len(b.Statements) == 0 {
		return api.Attestation{}, fmt.Errorf("the file is not an attestation bundle in the format %s", bundleFormat)
	}
	if err := fsm.ValidateKeyName(b.Key); err != nil {
		return api.Attestation{}, err
	}
	return b.Attestation, nil
}

// parseRoot parses a root certificate in binary, hexadecimal or base64. Anyone can create a root with the vendor's
// name, so it accepts only the vendor's own, and test roots, whose results are marked as proving nothing.
func parseRoot(content []byte) (*cvc.Root, error) {
	der, _ := cli.DecodeValue(content)
	root, err := cvc.ParseRoot(der)
	if err != nil {
		return nil, err
	}
	if sum := fmt.Sprintf("%x", root.SHA256); sum != vendorRootSHA256 && !root.ForTests() {
		return nil, fmt.Errorf("%s is not the vendor's root certificate: its SHA-256 is %s, but must be %s",
			root.Name, sum, vendorRootSHA256)
	}
	return root, nil
}

// parseExpectedKey returns the SubjectPublicKeyInfo of a public key, of a certificate request, or of
// the first certificate in a file.
func parseExpectedKey(content []byte) ([]byte, error) {
	// The decoders may overwrite their input, so each receives a copy. Decode returns both certificates and an
	// error if only some of those in the file are malformed.
	if all, err := certs.Decode(bytes.Clone(content)); len(all) > 0 {
		return all[0].RawSubjectPublicKeyInfo, err
	}
	if request, err := certs.DecodeRequest(bytes.Clone(content)); err == nil {
		return publickey.NormaliseSPKI(request.RawSubjectPublicKeyInfo), nil
	}
	_, spki, err := callerkey.ParseAnyPublic(content)
	return spki, err
}
