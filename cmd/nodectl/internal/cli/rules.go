package cli

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// AllRules reads all pages of the rules of keys into list. call sends one request.
func AllRules(ctx context.Context, call func(ctx context.Context, name string, request, response any) error, list *api.KeyRules) error {
	list.Rules = []api.KeyRule{}
	for query := (api.KeyRuleQuery{}); ; {
		var page api.KeyRules
		if err := call(ctx, api.KeyRuleList, query, &page); err != nil {
			return err
		}
		list.Rules = append(list.Rules, page.Rules...)
		if page.Next <= query.After { // also if a server repeats a page
			return nil
		}
		query.After = page.Next
	}
}
