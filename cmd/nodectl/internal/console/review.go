package console

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

type reviewRequest struct {
	ID string `json:"id"`
}

// review holds what an approver must check before deciding on a ceremony.
type review struct {
	Ceremony api.Ceremony `json:"ceremony"` // as the node reports it
	Sentence string       `json:"sentence"`
	Digest   string       `json:"digest"`
	Lines    []line       `json:"lines"`
	Unknown  []string     `json:"unknown"` // fingerprints of unknown keys
	Refusal  *problem     `json:"refusal"` // why the ceremony cannot be approved, or nil
	Input    *input       `json:"input"`
	Notes    []string     `json:"notes"`
}

// line is one line of a review.
type line struct {
	Label   string `json:"label"`
	Text    string `json:"text"`
	Detail  bool   `json:"detail"`
	Alarm   bool   `json:"alarm"`   // the line mentions an unknown key
	Warning bool   `json:"warning"` // the line grants unusual privileges
	Folded  bool   `json:"folded"`  // the page collapses the line by default
}

// input describes the single input on which a ceremony authorises a key operation.
type input struct {
	What    string `json:"what"`
	Hash    string `json:"hash"`
	Digest  string `json:"digest"`
	Signed  bool   `json:"signed"`  // false for a decryption, a key agreement or a MAC
	Encoded bool   `json:"encoded"` // the input is a ciphertext or public key, which a file may hold as text
	Title   string `json:"title"`   // describes the attached bytes
	Lines   []line `json:"lines"`
	Missing string `json:"missing"` // why Title is empty
}

func (c *cluster) review(ctx context.Context, q reviewRequest) (any, error) {
	var shown review
	notes, err := c.inSession(ctx, func(s *cli.Session) error {
		r, err := s.Operator().Review(ctx, q.ID)
		if err != nil {
			return err
		}
		shown = review{Ceremony: r.Ceremony, Sentence: r.Summary, Digest: r.Digest,
			Refusal: newProblem(r.Refusal, c.app.HintFor)}
		shown.Unknown = r.UnknownKeys
		shown.Lines = markLines(r.Lines, shown.Unknown)
		if r.Input != nil {
			shown.Input = newInput(r.Input, r.Terms.Use.Action)
		}
		return nil
	})
	shown.Notes = notes
	return shown, err
}

// markLines converts the lines of a review for the page. Routine lines, quotations and their details are folded.
// A line that is marked with an alarm, because it concerns an unknown key, is never folded.
func markLines(all []operator.Line, unknown []string) (lines []line) {
	folded := false
	for _, l := range all {
		alarm := l.Code == operator.LineUnknownKey || (l.Code != operator.LineQuote &&
			slices.ContainsFunc(unknown, func(key string) bool { return strings.Contains(l.Text, words.ShortID(key)) }))
		folded = l.Code == operator.LineRoutine || l.Code == operator.LineQuote || (folded && l.Detail)
		lines = append(lines, line{
			Label: l.Label, Text: cmp.Or(strings.TrimSpace(l.Text), "-"), Detail: l.Detail,
			Alarm: alarm, Warning: l.Warning, Folded: folded && !alarm,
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
