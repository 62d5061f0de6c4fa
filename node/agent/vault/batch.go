package vault

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
)

const (
	// maxBatch is the most items of a request. parallel is how many of them are processed at
	// the same time.
	maxBatch = 1000
	parallel = 16
)

// one does the operation for one set of fields: those of the request, or of one item.
type one func(ctx context.Context, item fields) (map[string]any, error)

// outcome is what became of one item.
type outcome struct {
	result map[string]any
	failed *refusal
}

// each answers a request with or without batch_input. The error of an item takes the place of its
// result, beside the fields of blank. Only if nothing was done, for a reason that is not that of
// an item, is the answer an error without results.
func (s *server) each(ctx context.Context, q *request, blank map[string]any, do one) (*answer, error) {
	if !q.fields.has("batch_input") {
		data, err := do(ctx, q.fields)
		return &answer{data: data}, err
	}
	items := valueOf[[]any](q.fields, "batch_input")
	if s.host != nil && q.sharedBytes() > MaxBody/len(items) {
		return nil, refuse(http.StatusRequestEntityTooLarge, "the fields beside batch_input count for each item, "+
			"and so have more than %d bytes: send several requests", MaxBody)
	}
	results := make([]map[string]any, len(items))
	var failures []*refusal
	for i, o := range q.all(ctx, items, do) {
		if results[i] = o.result; o.failed != nil {
			failures = append(failures, o.failed)
			results[i] = map[string]any{"error": o.failed.text}
			maps.Copy(results[i], blank)
		}
		own, _ := items[i].(map[string]any)
		reference, _ := scalar(own["reference"])
		results[i]["reference"] = cmp.Or(reference, q.fields.text("reference"))
	}
	if len(failures) == len(items) {
		if err := s.ofAll(ctx, q.key, failures); err != nil {
			return nil, err
		}
	}
	found := &answer{status: q.batchStatus(failures, len(items)), data: map[string]any{"batch_results": results}}
	for _, failed := range failures {
		found.retryAfter = max(found.retryAfter, failed.retryAfter)
	}
	return found, nil
}

// sharedBytes returns the size of the texts beside batch_input. Each item may repeat them in its work and its result.
func (q *request) sharedBytes() (n int) {
	for _, raw := range q.fields.raw {
		text, _ := scalar(raw)
		n += len(text)
	}
	return n
}

// ofAll returns the error of a batch in which every item has failed, or nil if each has its own.
func (s *server) ofAll(ctx context.Context, key string, failures []*refusal) error {
	if i := slices.IndexFunc(failures, (*refusal).general); i >= 0 {
		return failures[i]
	}
	if i := slices.IndexFunc(failures, func(r *refusal) bool { return r.missing }); i >= 0 {
		if _, err := s.key(ctx, key); err != nil { // otherwise only versions are missing
			return failures[i]
		}
	}
	return nil
}

// batchStatus returns the status of an answer with results. As in Vault, it tells of failed items
// only where the client can choose another.
func (q *request) batchStatus(failures []*refusal, items int) int {
	const name = "partial_failure_response_code"
	if _, tells := q.fields.table[name]; !tells || len(failures) == 0 {
		return http.StatusOK
	}
	if chosen := q.fields.number(name); q.fields.has(name) && len(failures) < items {
		if chosen >= 200 && chosen <= 599 && chosen != http.StatusNoContent && chosen != http.StatusNotModified {
			return chosen
		}
		q.warn("%s is not used: want 200 to 599, and a status whose answer has a body", name)
	}
	if slices.ContainsFunc(failures, func(r *refusal) bool { return !r.general() }) {
		return http.StatusBadRequest
	}
	return failures[0].status
}

// all does the operation for all items.
func (q *request) all(ctx context.Context, items []any, do one) []outcome {
	outcomes := make([]outcome, len(items))
	turn := make(chan struct{}, parallel)
	var running sync.WaitGroup
	var tries attempts
	unknown := map[string]bool{}
	for i, raw := range items {
		item, names, err := q.item(raw)
		for _, name := range names {
			unknown[name] = true
		}
		if err != nil {
			outcomes[i].failed = refusalOf(err)
			continue
		}
		turn <- struct{}{}
		running.Go(func() {
			defer func() { <-turn }()
			outcomes[i] = tries.try(ctx, item, do)
		})
	}
	running.Wait()
	if len(unknown) > 0 {
		q.warn("%s in the items of batch_input", unrecognized(slices.Sorted(maps.Keys(unknown))))
	}
	for _, name := range slices.Sorted(maps.Keys(q.fields.given)) {
		if q.fields.table[name].place == ofItem && !isZero(q.fields.value(name)) {
			q.warn("Endpoint ignored %s beside batch_input for the items that have their own", name)
		}
	}
	return outcomes
}

// item decodes an item, and adds the fields of the request that hold for it.
func (q *request) item(raw any) (item fields, unknown []string, err error) {
	own, ok := raw.(map[string]any)
	if !ok && raw != nil {
		return item, nil, invalid("batch_input: want an object as each item")
	}
	t := q.fields.table
	if item, unknown, err = q.decode(t, own, true); err != nil {
		return item, nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(item.given)) {
		mine, all := item.value(name), q.fields.value(name)
		if t[name].place == ofRequest && !reflect.DeepEqual(mine, all) && !(isZero(mine) && isZero(all)) {
			err := invalid("%s is not supported in an item: set it beside batch_input, for all items", name)
			if !t[name].excuses(occurrence{q, name, own, true}, err) {
				return item, unknown, err
			}
			delete(item.given, name)
		}
	}
	for name, value := range q.fields.given {
		if q.inherits(item, name) {
			item.given[name] = value
		}
	}
	item.incomplete = item.incomplete || q.fields.incomplete
	return item, unknown, nil
}

// inherits reports whether an item gets the value that a field has beside batch_input. It gets a payload only if it has
// nothing in its place, and if that payload is not empty: some clients send an empty one with every batch.
func (q *request) inherits(item fields, name string) bool {
	if item.table[name].place != ofItem {
		return !item.has(name)
	}
	_, named := item.raw[name]
	replaced := name == "signature" && !isZero(item.raw["hmac"]) || name == "hmac" && !isZero(item.raw["signature"])
	return !named && !replaced && !item.incomplete && !isZero(q.fields.value(name))
}

// attempts keeps a long batch from asking for each item while the custodians are away or the
// client is over its limit. It counts by the version of the key, because the devices of one
// version can be away while those of another answer.
type attempts struct {
	mu     sync.Mutex
	failed map[string][]*refusal // since the last success
}

func (a *attempts) try(ctx context.Context, item fields, do one) outcome {
	prefix, _, _ := strings.Cut(strings.TrimPrefix(item.text("ciphertext"), "vault:"), ":")
	version := prefix + " " + strconv.Itoa(item.number("key_version"))
	a.mu.Lock()
	before := a.failed[version]
	a.mu.Unlock()
	if len(before) >= parallel {
		return outcome{failed: before[0]}
	}
	result, err := do(ctx, item)
	a.mu.Lock()
	defer a.mu.Unlock()
	if err == nil {
		delete(a.failed, version)
		return outcome{result: result}
	}
	failed := refusalOf(err)
	if failed.general() && !failed.unapproved { // each item has its own approvals
		if a.failed == nil {
			a.failed = map[string][]*refusal{}
		}
		a.failed[version] = append(a.failed[version], failed)
	}
	return outcome{failed: failed}
}
