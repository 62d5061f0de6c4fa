package keycmd

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
)

// An attestation consists of statements in which a SmartCard-HSM confirms that it generated a key pair. A chain of
// card verifiable certificates (CVC) links each statement to the vendor's root certificate.

const (
	resultVerified = "verified"
	resultInvalid  = "invalid"
	resultAbsent   = "absent"
)

// notProven lists what even a verified attestation does not prove.
var notProven = []string{
	"that the key stayed in hardware: the DKEK decrypts its blob, and software devices and the hosts of a rekey see it",
	"the key's name, version or cluster, which the card does not sign: compare the public key",
	"when the key was generated, or that the card's certificate was valid then",
}

// An attestCheck verifies an untrusted attestation, from a node or a bundle, against the root certificate and the
// optional public key that the user trusts.
type attestCheck struct {
	claim       api.Attestation // the statements, and the key, version and card that they supposedly describe
	root        *cvc.Root
	expectedKey []byte // the SubjectPublicKeyInfo from --public, or nil
}

// attestResult is the output of "nodectl key attest".
type attestResult struct {
	Result        string   `json:"result"`
	Key           string   `json:"key"`
	Version       uint32   `json:"version"`
	Absent        string   `json:"absent,omitempty"` // why there is no statement, such as "imported"
	Reason        string   `json:"reason,omitempty"`
	Type          string   `json:"type,omitempty"`
	PublicSHA256  string   `json:"public_sha256,omitempty"`
	PublicMatches bool     `json:"public_matches,omitempty"`
	Serial        string   `json:"serial,omitempty"`
	Chain         []string `json:"chain,omitempty"`
	Root          string   `json:"root"`
	RootSHA256    string   `json:"root_sha256"`
	TestRoot      bool     `json:"test_root"`
	Proves        string   `json:"proves,omitempty"`
	NotProven     []string `json:"not_proven,omitempty"`
	Out           string   `json:"out,omitempty"`
}

// run verifies the attestation, for which one valid statement is enough. An absent or invalid attestation is
// reported in the result. run returns an error if there are statements, but this build supports none of them.
func (c attestCheck) run() (attestResult, error) {
	r := attestResult{
		Key: c.claim.Key, Version: c.claim.Version,
		Root: c.root.Name, RootSHA256: fmt.Sprintf("%x", c.root.SHA256), TestRoot: c.root.ForTests(),
	}
	if len(c.claim.Statements) == 0 {
		r.Result, r.Absent, r.Reason = resultAbsent, c.claim.Absent, c.claim.Reason
		return r, nil
	}

	var reasons []string
	anySupported := false
	for _, stored := range c.claim.Statements {
		statement, err := c.verify(stored)
		if err == nil {
			return c.verifiedResult(r, statement), nil
		}
		reasons = append(reasons, trimPackagePrefix(err))
		if !errors.Is(err, cvc.ErrUnsupported) {
			anySupported = true
		}
	}
	r.Reason = strings.Join(reasons, "; ")
	if !anySupported {
		return r, cli.WithHint("try a newer nodectl", fmt.Errorf("the statement cannot be checked: %s", r.Reason))
	}
	r.Result = resultInvalid
	return r, nil
}

// verify checks a statement against the root certificate. The statement must also match the claimed public key
// and, where they are set, the expected public key and the claimed serial number.
func (c attestCheck) verify(stored api.AttestationStatement) (cvc.Statement, error) {
	if stored.Format != hsm.AttestationCVC {
		return cvc.Statement{}, fmt.Errorf("%w: the format %.40q", cvc.ErrUnsupported, stored.Format)
	}
	statement, err := c.root.Verify(stored.Statement, stored.Chain)
	if err != nil {
		return statement, err
	}
	public, err := keytype.MarshalPublic(statement.Public)
	switch {
	case err != nil || !bytes.Equal(public, c.claim.Public):
		err = errors.New("the statement is about another public key than that of this version")
	case c.expectedKey != nil && !bytes.Equal(public, c.expectedKey):
		err = errors.New("the statement is about another public key than the one in --public")
	case c.claim.Serial != "" && c.claim.Serial != statement.Serial:
		err = fmt.Errorf("card %s signed the statement, but the version is recorded as made by %.40q",
			statement.Serial, c.claim.Serial)
	}
	return statement, err
}

// verifiedResult returns r completed with the details of the verified statement s.
func (c attestCheck) verifiedResult(r attestResult, s cvc.Statement) attestResult {
	r.Result, r.Type, r.Serial = resultVerified, keytype.FromPublicKey(s.Public).Name, s.Serial
	r.PublicSHA256, r.PublicMatches = fmt.Sprintf("%x", sha256.Sum256(c.claim.Public)), c.expectedKey != nil
	r.Chain, r.NotProven = append([]string{s.Device}, s.Issuers...), notProven
	r.Proves = fmt.Sprintf("that card %s generated this key pair, if you trust the root %s", s.Serial, r.Root)
	if r.TestRoot {
		r.Proves = fmt.Sprintf("nothing: %s is a test root, which is not evidence of a genuine card", r.Root)
	}
	return r
}

func (r attestResult) print(w io.Writer) {
	cli.Row(w, "result", r.Result)
	cli.Row(w, "key", fmt.Sprintf("%s@%d", r.Key, r.Version))
	if r.Result != resultVerified {
		return
	}
	cli.Row(w, "type", r.Type)
	cli.Row(w, "key SHA-256", r.PublicSHA256)
	if r.PublicMatches {
		cli.Row(w, "--public", "matches")
	}
	cli.Row(w, "card", r.Serial)
	cli.Row(w, "chain", strings.Join(r.Chain, ", "))
	cli.Row(w, "root SHA-256", r.RootSHA256)
	cli.Row(w, "proves", r.Proves)
	for _, limit := range r.NotProven {
		cli.Row(w, "not proven", limit)
	}
	if r.Out != "" {
		cli.Row(w, "bundle", r.Out)
	}
}

// exitError returns an error with the exit code for an invalid or absent attestation, or nil for a verified one.
func (r attestResult) exitError() error {
	code, format := api.ExitInvalid, "the attestation of %s@%d is invalid: %s"
	switch r.Result {
	case resultVerified:
		return nil
	case resultAbsent:
		code, format = api.ExitAbsent, "%s@%d has no attestation: %s"
	}
	return &cli.ExitError{Code: code, Cause: fmt.Errorf(format, r.Key, r.Version, r.Reason)}
}

func trimPackagePrefix(err error) string { return strings.TrimPrefix(err.Error(), "cvc: ") }
