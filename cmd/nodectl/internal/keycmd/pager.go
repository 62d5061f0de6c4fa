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

// versionsPerBatch is roughly how many key versions printKeys holds in memory at a time.
const versionsPerBatch = 10_000

// ListKeys fetches up to limit keys that match query, across as many pages as necessary. A limit of 0 means no
// limit.
func ListKeys(ctx context.Context, s *cli.Session, query api.KeyListQuery, limit int) (api.Keys, error) {
	pager := keyPager{session: s, query: query, remaining: limit}
	list, err := pager.nextBatch(ctx, math.MaxInt)
	s.LogResponseWarnings(pager.stalest, err)
	return list, err
}

// A keyPager fetches a list of keys in batches, each of which consists of one or more pages of the API.
type keyPager struct {
	session   *cli.Session
	query     api.KeyListQuery
	remaining int           // number of keys still to fetch; 0 means no limit
	stalest   client.Answer // metadata of the response with the stalest state so far
	done      bool
}

// nextBatch fetches pages until they contain at least the given number of key versions, or the list ends. The last
// batch has Next set if the limit truncated the list.
func (p *keyPager) nextBatch(ctx context.Context, versions int) (batch api.Keys, err error) {
	defer p.session.App.StartProgress(describe.RouteActivity(api.KeyList))()
	batch.Keys = []api.Key{}
	for !p.done && versions > 0 {
		var page api.Keys
		meta, err := p.session.Do(ctx, api.KeyList, p.query, &page)
		if err != nil {
			return batch, err
		}

		// A negative StateAge is the stalest of all: the node has had no contact with a quorum.
		staler := meta.StateAge < 0 || (p.stalest.StateAge >= 0 && meta.StateAge > p.stalest.StateAge)
		if p.stalest.Node == "" || staler {
			p.stalest = meta
		}

		// Stop unless the cursor advances, so that a faulty server cannot make the pager fetch a page twice.
		p.done = page.Next <= p.query.After
		if p.remaining > 0 && len(page.Keys) >= p.remaining {
			if !p.done || len(page.Keys) > p.remaining {
				batch.Next = page.Keys[p.remaining-1].Name
			}
			page.Keys, p.done = page.Keys[:p.remaining], true
		}
		p.query.After, p.remaining = page.Next, max(0, p.remaining-len(page.Keys))
		batch.Keys = append(batch.Keys, page.Keys...)
		for _, key := range page.Keys {
			versions -= len(key.Versions)
		}
	}
	return batch, nil
}

// printKeys prints up to limit keys that match query, one batch at a time. A limit of 0 means no limit.
func printKeys(ctx context.Context, s *cli.Session, query api.KeyListQuery, limit int) error {
	a, pager := s.App, keyPager{session: s, query: query, remaining: limit}
	out := a.NewListPrinter("keys")
	for first := true; ; first = false {
		batch, err := pager.nextBatch(ctx, versionsPerBatch)
		if err != nil {
			return err
		}

		// All batches need the same columns, so omit APPROVALS only if the whole list is one batch without rules.
		showRules := !first || !pager.done ||
			slices.ContainsFunc(batch.Keys, func(k api.Key) bool { return k.Rule != nil })
		headings := []any{"NAME", "TYPE", "VERSIONS", "STATES", "LABELS"}
		if showRules {
			headings = append(headings, "APPROVALS")
		}
		if err := cli.AddPage(out, batch.Keys, headings,
			func(w io.Writer, k api.Key) { cli.Row(w, keyCells(k)[:len(headings)]...) }); err != nil {
			return err
		}
		if !pager.done {
			continue
		}

		s.LogResponseWarnings(pager.stalest, nil)
		if batch.Next != "" {
			defer a.Infof("there may be more: --after %s", batch.Next)
		}
		return out.Finish(batch.Next)
	}
}

func keyCells(k api.Key) []any {
	rule := ""
	if k.Rule != nil {
		rule = FormatRule(k.Rule)
	}
	return []any{k.Name, k.Type, len(k.Versions) + k.Omitted,
		FormatVersionStates(k) + formatDeleters(k), formatLabels(k.Labels), rule}
}
