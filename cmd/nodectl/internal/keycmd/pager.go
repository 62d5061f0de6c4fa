package keycmd

import (
	"context"
	"io"
	"math"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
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
//
// A node serves each page from its own copy of the replicated state, which may be out of date. The pager retains the
// metadata of the stalest response, so that the caller can print one warning for the whole list.
type keyPager struct {
	session   *cli.Session
	query     api.KeyListQuery
	remaining int           // number of keys still to fetch; 0 means no limit
	stalest   client.Answer // metadata of the response with the stalest state so far
	done      bool
}

// nextBatch fetches pages until they contain at least minVersions key versions, or the list ends. If the limit
// truncates the list, the last batch has Next set to the name of its last key, from which a listing can resume.
func (p *keyPager) nextBatch(ctx context.Context, minVersions int) (batch api.Keys, err error) {
	defer p.session.App.StartProgress(describe.RouteActivity(api.KeyList))()
	batch.Keys = []api.Key{}
	for versions := 0; !p.done && versions < minVersions; {
		var page api.Keys
		meta, err := p.session.Do(ctx, api.KeyList, p.query, &page)
		if err != nil {
			return batch, err
		}

		// A negative StateAge is the stalest of all: the node has had no contact with a quorum.
		staler := meta.StateAge < 0 || (p.stalest.StateAge >= 0 && meta.StateAge > p.stalest.StateAge)
		if isFirstResponse := p.stalest.Node == ""; isFirstResponse || staler {
			p.stalest = meta
		}

		// The cursor, page.Next, is a key name, and is empty on the last page. Any cursor that does not advance ends
		// the list, so that a faulty server cannot make the pager fetch a page twice.
		isLastPage := page.Next <= p.query.After
		reachedLimit := p.remaining > 0 && len(page.Keys) >= p.remaining
		if reachedLimit {
			if !isLastPage || len(page.Keys) > p.remaining {
				batch.Next = page.Keys[p.remaining-1].Name
			}
			page.Keys = page.Keys[:p.remaining]
		}
		p.done = isLastPage || reachedLimit
		p.query.After, p.remaining = page.Next, max(0, p.remaining-len(page.Keys))

		batch.Keys = append(batch.Keys, page.Keys...)
		for _, key := range page.Keys {
			versions += len(key.Versions)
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
			// Defer this note so that it follows the list.
			defer a.Infof("there may be more keys; to list them, pass --after %s", batch.Next)
		}
		return out.Finish(batch.Next)
	}
}

// keyCells returns the table row for k. The APPROVALS cell is last, so that printKeys can omit it.
func keyCells(k api.Key) []any {
	rule := ""
	if k.Rule != nil {
		rule = FormatRule(k.Rule)
	}
	return []any{k.Name, k.Type, len(k.Versions) + k.Omitted,
		FormatVersionStates(k) + formatDeleters(k), formatLabels(k.Labels), rule}
}
