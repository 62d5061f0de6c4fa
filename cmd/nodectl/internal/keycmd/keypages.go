package keycmd

import (
	"context"
	"io"
	"math"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// partVersions is of how many versions a long list has the keys in memory.
const partVersions = 10_000

// ListKeys reads pages until there are no more keys, or it has limit keys. A limit of 0 is none.
func ListKeys(ctx context.Context, s *cli.Session, query api.KeyListQuery, limit int) (api.Keys, error) {
	pages := keyPages{session: s, query: query, left: limit}
	list, err := pages.read(ctx, math.MaxInt)
	s.LogResponseWarnings(pages.oldest, err)
	return list, err
}

// keyPages reads a list of keys part by part.
type keyPages struct {
	session *cli.Session
	query   api.KeyListQuery
	left    int           // how many more keys are wanted; 0: all
	oldest  client.Answer // the answer with the oldest state
	ended   bool
}

// read returns the keys of the next pages, until they have this many versions. The last part has a Next if
// the limit has cut the list.
func (p *keyPages) read(ctx context.Context, versions int) (part api.Keys, err error) {
	defer p.session.App.StartProgress(describe.RouteActivity(api.KeyList))()
	part.Keys = []api.Key{}
	for !p.ended && versions > 0 {
		var page api.Keys
		answer, err := p.session.Do(ctx, api.KeyList, p.query, &page)
		if err != nil {
			return part, err
		}
		if p.oldest.Node == "" || answer.StateAge < 0 || p.oldest.StateAge >= 0 && answer.StateAge > p.oldest.StateAge {
			p.oldest = answer
		}
		p.ended = page.Next <= p.query.After // no page twice, whatever a server says
		if p.left > 0 && len(page.Keys) >= p.left {
			if !p.ended || len(page.Keys) > p.left {
				part.Next = page.Keys[p.left-1].Name
			}
			page.Keys, p.ended = page.Keys[:p.left], true
		}
		p.query.After, p.left = page.Next, max(0, p.left-len(page.Keys))
		part.Keys = append(part.Keys, page.Keys...)
		for _, key := range page.Keys {
			versions -= len(key.Versions)
		}
	}
	return part, nil
}

// printKeys prints a list of keys. It reads a long one in parts.
func printKeys(ctx context.Context, s *cli.Session, query api.KeyListQuery, limit int) error {
	a, pages := s.App, keyPages{session: s, query: query, left: limit}
	out := a.NewListPrinter("keys")
	for first := true; ; first = false {
		part, err := pages.read(ctx, partVersions)
		if err != nil {
			return err
		}
		rules := !first || !pages.ended || slices.ContainsFunc(part.Keys, func(k api.Key) bool { return k.Rule != nil })
		headings := []any{"NAME", "TYPE", "VERSIONS", "STATES", "LABELS"}
		if rules {
			headings = append(headings, "APPROVALS")
		}
		if err := cli.AddPage(out, part.Keys, headings, func(w io.Writer, k api.Key) { cli.Row(w, keyCells(k)[:len(headings)]...) }); err != nil {
			return err
		}
		if !pages.ended {
			continue
		}
		s.LogResponseWarnings(pages.oldest, nil)
		if part.Next != "" {
			defer a.Infof("there may be more: --after %s", part.Next)
		}
		return out.Finish(part.Next)
	}
}

func keyCells(k api.Key) []any {
	rule := ""
	if k.Rule != nil {
		rule = FormatRule(k.Rule)
	}
	return []any{k.Name, k.Type, len(k.Versions) + k.Omitted, FormatVersionStates(k) + deletersOf(k), labelText(k.Labels), rule}
}
