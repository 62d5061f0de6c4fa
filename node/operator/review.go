package operator

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// Review describes a ceremony for an approver. Unless stated otherwise, the fields are derived from the ceremony
// request, which is the exact bytes that would be signed. Changing a field does not change what is signed.
//
// A ceremony is a procedure that runs only after enough people have approved it. A review compares the ceremony with
// the pins: the operators and members that are stored (pinned) in the caller's cluster file.
type Review struct {
	// Ceremony is the node's response, which is not verified.
	Ceremony api.Ceremony
	// Terms is the parsed request: the kind, the reason, the expiry, and everything that an approval permits.
	Terms *fsm.CeremonyRequest
	// Digest is the SHA-256 of the request, in hexadecimal.
	Digest string
	// Recipients receive shares or keys, and Holders hold a share afterwards. A node that is not pinned has no name.
	Recipients, Holders []api.Endpoint
	// NewMembers are the participants that the caller has not accepted yet. See [Operator.AcceptMembers].
	NewMembers []api.Endpoint
	// UnknownKeys are the fingerprints that should belong to pinned operators or accepted members, but do not.
	UnknownKeys []string
	// Requester is whom the ceremony authorises to use, export or import the key, or to make the change. It is zero
	// for kinds of ceremony that name no requester.
	Requester Requester
	// Input is set if the ceremony permits the use of a key for one input.
	Input *Input
	// Warnings are the texts of the warnings in Lines and Input.Lines. An input without a Message contributes none,
	// and a later call to [Input.Match] does not update this field.
	Warnings []string
	// Refusal is the reason why the ceremony cannot be approved. If it is nil, the caller must still decide whether
	// the ceremony should be approved.
	Refusal error
	// Summary is one sentence, such as "ci asks to sign with release@2: version 2.0".
	Summary string
	// Lines explain the ceremony to a person.
	Lines []Line

	reviewed    api.Ceremony // has a private copy of Open, the encoded request, which the caller cannot modify
	mismatchErr error        // set if the node returned the wrong ceremony or input
}

// Requester identifies who requested a ceremony.
type Requester struct {
	Fingerprint string
	Role        string // "operator", "the program of node" or "client"; empty if nobody is known to have the key
	Name        string
	Source      string // the node that reported Role and Name; empty if they are pinned
}

// Line is one line of an explanation. It has no control characters.
type Line struct {
	Label, Text string
	Detail      bool     // the line elaborates on the preceding line
	Warning     bool     // the line describes a risk or an unusual privilege
	Unverified  bool     // the information comes from a node, and is not signed
	Code        LineCode `json:",omitempty"`
}

// LineCode tells a program how to present a line of a ceremony's review. Most lines have none.
type LineCode string

// These are the line codes. More may be added, so do not hide a line whose code is unknown.
const (
	LineUnknownKey LineCode = review.LineUnknownKey // names a key that is not in the cluster file, or differs from it
	LineRoutine    LineCode = review.LineRoutine    // is repeated elsewhere in the review, or cannot be checked
	LineQuote      LineCode = review.LineQuote      // repeats the summary, with text that the requester chose
	LineAdded      LineCode = review.LineAdded      // names an entry that the ceremony adds to a list
	LineRemoved    LineCode = review.LineRemoved    // names an entry that the ceremony removes from a list
)

func publicLines(lines []review.Line) (public []Line) {
	for _, l := range lines {
		public = append(public, Line{l.Label, l.Text, l.Detail, l.Warning, l.Unverified, LineCode(l.Code)})
	}
	return public
}

// Review fetches a ceremony by its ID or a prefix of it, explains it, and checks it against the pins. It signs nothing.
func (op *Operator) Review(ctx context.Context, id string) (*Review, error) {
	c, err := op.session.Client.CeremonyShow(op.session.WithTrace(ctx), api.CeremonyQuery{ID: id})
	if err != nil {
		return nil, err
	}
	return op.reviewResponse(ctx, id, c)
}

// reviewResponse reviews the ceremony that a node returned in response to a query for id.
func (op *Operator) reviewResponse(ctx context.Context, id string, c api.Ceremony) (*Review, error) {
	_, approvalErr := op.verbs.CheckApproval(ctx, c) // must precede Explain, because it updates the pins
	r, err := op.Explain(ctx, c)
	if err != nil {
		return nil, err
	}
	if !strings.HasPrefix(c.ID, strings.ToLower(id)) {
		r.mismatchErr = trust.ErrCeremonyMismatch
	}
	r.Refusal = cmp.Or(approvalErr, r.mismatchErr)
	return r, nil
}

// Explain is like [Operator.Review], but is meant for displaying or denying a ceremony. It skips the checks against
// the pins, which query all members, so Refusal is set only if the node returns the wrong input.
func (op *Operator) Explain(ctx context.Context, c api.Ceremony) (*Review, error) {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return nil, err
	}
	recipients, err := trust.VerifiedRecipients(request)
	if err != nil {
		return nil, err
	}
	op.session.RefreshMembersIfUnknown(ctx, request, recipients)
	explanation, err := review.ExplainCeremony(ctx, op.session, c, request, recipients)
	if err != nil {
		return nil, err
	}

	r := &Review{
		Ceremony: c, Terms: request, Digest: fmt.Sprintf("%x", sha256.Sum256(c.Open)),
		NewMembers:  op.session.UnacceptedMembersIn(request),
		UnknownKeys: explanation.UnknownKeys, Requester: Requester(explanation.Requester),
		Summary: explanation.Summary, Lines: publicLines(explanation.Lines), reviewed: c,
	}
	r.reviewed.Open = bytes.Clone(c.Open)
	for _, recipient := range recipients {
		r.Recipients = append(r.Recipients, op.session.HolderEndpoint(recipient.Node))
	}
	for _, holder := range wire.PlannedHolders(request) {
		r.Holders = append(r.Holders, op.session.HolderEndpoint(holder))
	}
	r.Input, r.mismatchErr = op.fetchInput(ctx, c)
	r.Refusal = r.mismatchErr

	lines := r.Lines
	if r.Input != nil {
		lines = slices.Concat(lines, r.Input.Lines)
	}
	for _, line := range lines {
		if line.Warning {
			r.Warnings = append(r.Warnings, line.Text)
		}
	}
	return r, nil
}

// Approve repeats the checks of [Operator.Review], and signs the bytes that were reviewed.
func (op *Operator) Approve(ctx context.Context, r *Review) (api.Ceremony, error) {
	request, err := op.verbs.CheckApproval(ctx, r.reviewed)
	if err := cmp.Or(err, r.mismatchErr); err != nil {
		return api.Ceremony{}, err
	}
	if err := op.session.ConfirmNewMembers(ctx, request); err != nil {
		return api.Ceremony{}, err
	}
	return op.verbs.Approver.Approve(ctx, r.reviewed)
}

// Deny signs a denial of the bytes that were reviewed. A denial ends the ceremony, unless the ceremony removes an
// operator or approver and enough others can still approve it.
func (op *Operator) Deny(ctx context.Context, r *Review, reason string) (api.Ceremony, error) {
	// Refuse only if the node returned a different ceremony. A wrong input prevents an approval, but not a denial.
	if errors.Is(r.mismatchErr, trust.ErrCeremonyMismatch) {
		return api.Ceremony{}, r.mismatchErr
	}
	if err := verify.CeremonyNotEnded(r.reviewed); err != nil {
		return api.Ceremony{}, err
	}
	return op.session.SignDenial(ctx, r.reviewed, reason)
}

// Purpose describes what a listed ceremony requests, such as "to sign with release". A list does not include the
// signed bytes, so the description is not verified.
func Purpose(c api.Ceremony) string { return review.Purpose(c) }

// Input is the one input for which a ceremony permits the use of a key.
//
// The ceremony request contains only the input's digest. For a signature, the requester may also attach the message,
// so that approvers can see what would be signed. The nodes store that attachment, so it is trusted only if it
// matches the digest.
type Input struct {
	What   string // describes Digest, for example as "sha256 digest" or "sha256 of the ciphertext"
	Hash   string // the hash function that produces Digest from a file, such as "sha256"
	Digest string // from the ceremony request, in hexadecimal
	// Message is the message to be signed. It is set only if its locally computed digest equals Digest.
	Message []byte
	// Title and Lines describe Message.
	Title string
	Lines []Line
	// Missing explains why there is no Message. It is empty for operations other than signing.
	Missing string
}

// fetchInput returns the input of a ceremony, or nil if it has none. For a pending signature, it fetches the attached
// message from a node. If that message does not match the digest, it returns both the input and an error.
func (op *Operator) fetchInput(ctx context.Context, c api.Ceremony) (*Input, error) {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || request.Use == nil || request.Use.Input == nil {
		return nil, err
	}
	in := &Input{Digest: fmt.Sprintf("%x", request.Use.Input.Digest)}
	in.What, in.Hash = review.DescribeInput(request.Use)
	if request.Use.Action != fsm.ActionSign {
		return in, nil
	}
	if wire.HasEnded(c) {
		in.Missing = "nodes retain the data to be signed only while the ceremony is open"
		return in, nil
	}
	query := api.AttachedQuery{ID: request.Ceremony.String()}
	attached, err := op.session.Client.CeremonyAttached(op.session.WithTrace(ctx), query)
	if err != nil {
		in.Missing = "cannot fetch the data from the node: " + api.OneLine(api.Plain(err.Error()))
		return in, nil
	}
	mismatchErr := in.verifyAndSetMessage(attached.Message)
	return in, mismatchErr
}

// verifyAndSetMessage stores and describes message if it matches in.Digest. Otherwise it sets in.Missing, and returns
// an error unless message is empty. An oversized message counts as a mismatch.
func (in *Input) verifyAndSetMessage(message []byte) error {
	if len(message) == 0 {
		in.Missing = fmt.Sprintf("only the digest is known: the requester attached no data, the data exceeds %d KiB, "+
			"or the nodes have restarted since",
			api.MaxAttached>>10)
		return nil
	}
	if len(message) <= api.MaxAttached {
		if stored := in.Match(message); stored {
			return nil
		}
	}
	in.Missing = "THE NODE RETURNED DIFFERENT DATA from what would be signed"
	return hints.Wrap("nothing was signed; the node may be compromised: warn the other operators, "+
		"and use another node",
		errors.New("the data that the node returned does not match the digest to be signed"))
}

// Match reports whether message matches the digest of the input to be signed. If so, it sets Message, describes the
// message in Title and Lines, and clears Missing.
func (in *Input) Match(message []byte) bool {
	hash, err := api.HashNamed(in.Hash)
	digest, digestErr := hex.DecodeString(in.Digest)
	if err != nil || digestErr != nil || !tobesigned.MatchesDigest(message, hash, digest) {
		return false
	}
	described := tobesigned.Describe(message)
	in.Message, in.Title, in.Lines, in.Missing = message, described.Title, nil, ""
	for _, l := range described.Lines {
		in.Lines = append(in.Lines, Line{Label: l.Label, Text: l.Text, Warning: l.Warning})
	}
	if hash == crypto.SHA1 || hash == crypto.MD5 {
		text := hash.String() +
			" is broken: the requester may have OTHER DATA with the same digest, " +
			"for which the signature is also valid; approve only if you trust the source of the data"
		in.Lines = append(in.Lines, Line{Label: "hash", Text: text, Warning: true})
	}
	return true
}
