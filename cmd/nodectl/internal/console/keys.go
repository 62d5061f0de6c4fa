package console

import (
	"cmp"
	"context"
	"encoding/pem"
	"errors"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// keyPageSize is the maximum number of keys in one response.
const keyPageSize = 50

// keyView is a key with the texts that nodectl displays for its states and its approval rule.
type keyView struct {
	api.Key
	States       string   `json:"states"`
	VersionTexts []string `json:"version_texts"`
	RuleText     string   `json:"rule_text,omitempty"`
	PublicPEM    string   `json:"public_pem,omitempty"` // public key of the newest version that is not destroyed
	PublicOf     uint32   `json:"public_of,omitempty"`  // number of that version
}

func newKeyView(k api.Key) keyView {
	view := keyView{Key: k, States: keycmd.FormatVersionStates(k)}
	if k.Rule != nil {
		view.RuleText = keycmd.FormatRule(k.Rule)
	}
	for _, v := range k.Versions {
		view.VersionTexts = append(view.VersionTexts, describe.VersionState(v))
		if len(v.Public) > 0 && !v.Gone() {
			view.PublicPEM = string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: v.Public}))
			view.PublicOf = v.Number
		}
	}
	return view
}

type keysRequest struct {
	Prefix string `json:"prefix"`
	Label  string `json:"label"`
	After  string `json:"after"` // pagination cursor: the value of "next" in the previous response
}

func (c *cluster) keys(ctx context.Context, q keysRequest) (any, error) {
	var page api.Keys
	err := c.call(ctx, api.KeyList,
		api.KeyListQuery{Prefix: q.Prefix, Label: q.Label, After: q.After, Limit: keyPageSize}, &page)
	keys := []keyView{}
	for _, k := range page.Keys {
		keys = append(keys, newKeyView(k))
	}
	return map[string]any{"keys": keys, "next": page.Next}, err
}

// keyTypes lists the key types that the page offers. It omits weak types, which require nodectl key create --legacy.
func (c *cluster) keyTypes(context.Context, empty) (any, error) {
	var types []hsm.KeyType
	for _, t := range hsm.KeyTypes() {
		if !t.Legacy() {
			types = append(types, t)
		}
	}
	return types, nil
}

// callKeyRoute calls a route that returns a key, and logs any change on the terminal. name has the form NAME or
// NAME@VERSION.
func (c *cluster) callKeyRoute(ctx context.Context, route, name string, request any) (any, error) {
	if err := cli.CheckKeyRef(name); err != nil {
		return nil, err
	}
	var k api.Key
	err := c.call(ctx, route, request, &k)
	if errors.As(err, new(*client.OutcomeUnknownError)) {
		c.app.Infof("key %s: outcome unknown after %s; check with nodectl key show before you retry",
			name, describe.RouteActivity(route))
		return nil, cli.WithHint("check the key before you retry, because the change may have been applied",
			errors.New(api.Plain(err.Error())))
	}
	if err != nil {
		return nil, err
	}
	if route != api.KeyShow {
		c.app.Infof("key %s: finished %s", name, describe.RouteActivity(route))
	}
	return newKeyView(k), nil
}

func (c *cluster) showKey(ctx context.Context, q api.KeyRequest) (any, error) {
	return c.callKeyRoute(ctx, api.KeyShow, q.Key, api.KeyQuery(q))
}

// lastUses returns a report of the key's most recent operations. It succeeds even if the query fails.
func (c *cluster) lastUses(ctx context.Context, q api.KeyRequest) (any, error) {
	var uses api.LastUses
	err := c.call(ctx, api.KeyLastUses, api.KeyQuery(q), &uses)
	return keycmd.NewLastUseReport(q.Key, uses, err), nil
}

// changeKey returns the handler for a route whose only argument is a key, such as the route that rotates it.
func (c *cluster) changeKey(route string) func(context.Context, api.KeyRequest) (any, error) {
	return func(ctx context.Context, q api.KeyRequest) (any, error) { return c.callKeyRoute(ctx, route, q.Key, q) }
}

type createRequest struct {
	Name   string   `json:"name"`
	Type   string   `json:"type"`
	Labels []string `json:"labels"` // NAME=VALUE
	Copies int      `json:"copies"`
}

func (c *cluster) createKey(ctx context.Context, q createRequest) (any, error) {
	if err := keycmd.CheckKeyName(q.Name); err != nil {
		return nil, err
	}
	labels, err := keycmd.ParseLabels(q.Labels)
	if err != nil {
		return nil, err
	}
	return c.callKeyRoute(ctx, api.KeyCreate, q.Name,
		api.KeyCreateRequest{Name: q.Name, Type: q.Type, Labels: labels, Copies: q.Copies})
}

// previewDeletion returns the policy's deletion delay and two warnings about what would be lost: one for a deletion
// with that delay, and one for an immediate deletion.
// The delay is the period during which a deletion can still be cancelled.
func (c *cluster) previewDeletion(ctx context.Context, q api.KeyRequest) (any, error) {
	var policy api.Policy
	// Reject a stale read, because an outdated policy may have a shorter delay.
	readCtx, checkStale := retry.TrackStaleReads(ctx)
	callErr := c.call(readCtx, api.PolicyShow, nil, &policy)
	if err := cmp.Or(callErr, checkStale()); err != nil {
		return nil, err
	}
	effect := strings.Join(keycmd.DescribeDeletionEffects(ctx, c.call, q.Key), ". ")
	if effect != "" {
		effect = ". " + effect
	}
	tooShortToCancel := policy.DeleteAfterSeconds < 60
	return map[string]any{
		"after_seconds": policy.DeleteAfterSeconds,
		"loss":          keycmd.DeletionWarning(q.Key, tooShortToCancel) + effect,
		"loss_at_once":  keycmd.DeletionWarning(q.Key, true) + effect,
	}, nil
}

type deleteRequest struct {
	Key          string `json:"key"`
	AfterSeconds *int64 `json:"after_seconds"` // the delay that the page displayed, even if the policy has changed
	Typed        string `json:"typed"`         // the key's name, typed by the user as confirmation
}

func (c *cluster) deleteKey(ctx context.Context, q deleteRequest) (any, error) {
	if strings.TrimSpace(q.Typed) != q.Key {
		return nil, usage.Errorf("nothing was deleted: type %.140s to confirm", q.Key)
	}
	if q.AfterSeconds == nil || *q.AfterSeconds < 0 || *q.AfterSeconds > int64(fsm.MaxDeleteWait/time.Second) {
		return nil, usage.Errorf("the waiting period must be between 0 and %s", words.Duration(fsm.MaxDeleteWait))
	}
	return c.callKeyRoute(ctx, api.KeyDelete, q.Key, api.KeyDeleteRequest{Key: q.Key, AfterSeconds: q.AfterSeconds})
}
