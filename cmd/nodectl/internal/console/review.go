package console

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

type reviewRequest struct {
	ID string `json:"id"`
}

// review holds what an approver must check before deciding on a ceremony. It is the form of [operator.Review] that
// the console's web page displays.
//
// An unknown key is one that should belong to an operator or member whom the approver has verified, but does not.
type review struct {
	Ceremony api.Ceremony `json:"ceremony"` // as the node reports it
	Sentence string       `json:"sentence"` // a summary of the ceremony
	Digest   string       `json:"digest"`   // identifies the bytes to sign; the page returns it with the decision
	Lines    []line       `json:"lines"`
	Unknown  []string     `json:"unknown"` // fingerprints of unknown keys
	Refusal  *problem     `json:"refusal"` // why the ceremony cannot be approved, or nil
	Input    *input       `json:"input"`   // nil unless the ceremony authorises an operation on one input
	Notes    []string     `json:"notes"`   // messages that nodectl would print to standard error
}

// line is one line of a review.
type line struct {
	Label   string `json:"label"`
	Text    string `json:"text"`
	Detail  bool   `json:"detail"`  // the line elaborates on the preceding line
	Alarm   bool   `json:"alarm"`   // the line mentions an unknown key
	Warning bool   `json:"warning"` // the line grants unusual privileges
	Folded  bool   `json:"folded"`  // the page collapses the line by default
	Added   bool   `json:"added"`   // the line names an entry that the ceremony adds
	Removed bool   `json:"removed"` // the line names an entry that the ceremony removes
}

// input describes the single input on which a ceremony authorises a key operation. The ceremony request contains
// the input's digest. For a signature, the requester may also attach the message itself.
type input struct {
	What    string `json:"what"`    // describes Digest, for example as "sha256 of the ciphertext"
	Hash    string `json:"hash"`    // the hash function that produces Digest
	Digest  string `json:"digest"`  // in hexadecimal
	Signed  bool   `json:"signed"`  // false for a decryption, a key agreement or a MAC
	Encoded bool   `json:"encoded"` // the input is a ciphertext or public key, which a file may hold as text
	Title   string `json:"title"`   // a heading for the attached message
	Lines   []line `json:"lines"`   // a description of the attached message
	Missing string `json:"missing"` // why the message to be signed is unavailable
}

func (c *cluster) review(ctx context.Context, q reviewRequest) (any, error) {
	var result review
	notes, err := c.inSession(ctx, func(s *cli.Session) error {
		r, err := s.Operator().Review(ctx, q.ID)
		if err != nil {
			return err
		}
		result = review{Ceremony: r.Ceremony, Sentence: r.Summary, Digest: r.Digest, Unknown: r.UnknownKeys,
			Refusal: newProblem(r.Refusal, c.app.HintFor), Lines: markLines(r.Lines, r.UnknownKeys)}
		result.Ceremony.Detail = describe.CeremonyDetail(r.Ceremony)
		if note := approvecmd.SelfApprovalNote(ctx, s, r.Ceremony); note != "" {
			result.Notes = []string{note}
		}
		if r.Input != nil {
			result.Input = newInput(r.Input, r.Terms.Use.Action)
		}
		return nil
	})
	result.Notes = append(notes, result.Notes...)
	return result, err
}

// markLines converts the lines of a review for the page. It folds two kinds of line, with the details that follow
// them: routine lines, which are redundant or cannot be checked, and quotes, which repeat the summary with text
// that the requester chose. A line that raises an alarm about an unknown key is never folded.
func markLines(all []operator.Line, unknownKeys []string) (lines []line) {
	folded := false // carries over from a line to its details
	for _, l := range all {
		isQuote := l.Code == operator.LineQuote
		isMentioned := func(key string) bool { return strings.Contains(l.Text, words.ShortID(key)) }
		alarm := l.Code == operator.LineUnknownKey || (!isQuote && slices.ContainsFunc(unknownKeys, isMentioned))
		folded = l.Code == operator.LineRoutine || isQuote || (folded && l.Detail)
		lines = append(lines, line{
			Label: l.Label, Text: cmp.Or(strings.TrimSpace(l.Text), "-"), Detail: l.Detail,
			Alarm: alarm, Warning: l.Warning, Folded: folded && !alarm,
			Added: l.Code == operator.LineAdded, Removed: l.Code == operator.LineRemoved,
		})
	}
	return lines
}

func newInput(in *operator.Input, action fsm.KeyAction) *input {
	shown := &input{What: in.What, Hash: in.Hash, Digest: in.Digest, Title: in.Title, Missing: in.Missing,
		Signed: action == fsm.ActionSign, Encoded: action == fsm.ActionDecrypt || action == fsm.ActionDerive}
	for _, l := range in.Lines {
		shown.Lines = append(shown.Lines, line{Label: l.Label, Text: l.Text, Warning: l.Warning})
	}
	return shown
}
