package vault

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
)

// maxBatch is the most items of a request.
const maxBatch = api.MaxInputs

// item is one set of fields on its way through an operation: those of the request, or of an element of batch_input.
type item struct {
	fields
	use    keyUse
	input  api.Item // of the use
	output []byte   // of the use
	result map[string]any
	failed *refusal
}

type items []*item

// batchResults has one result for each item, and so is never empty.
type batchResults []map[string]any

// do takes a step, unless the item has failed.
func (it *item) do(step func(*item) error) {
	if it.failed != nil {
		return
	}
	if err := step(it); err != nil {
		it.failed = refusalOf(err)
	}
}

func (all items) each(step func(*item) error) {
	for _, it := range all {
		it.do(step)
	}
}

// processItems answers a request with or without batch_input. operate gives each item a result or an error. The error
// takes the place of the result, beside the fields of blank. Only if nothing was done, for a reason that is not that of
// an item, is the answer an error without results.
func (s *server) processItems(ctx context.Context, q *request, errorFields map[string]any, operate func(items)) (*response, error) {
	if !q.fields.has("batch_input") {
		single := &item{fields: q.fields}
		if operate(items{single}); single.failed != nil {
			return nil, single.failed
		}
		return &response{data: single.result}, nil
	}
	elements := valueOf[[]any](q.fields, "batch_input")
	if s.host != nil && q.sharedBytes() > MaxBody/len(elements) {
		return nil, refuse(http.StatusRequestEntityTooLarge, "the fields beside batch_input count for each item, "+
			"and so have more than %d bytes: send several requests", MaxBody)
	}
	all := q.decodeItems(elements)
	operate(all)
	results, sharedReference := make(batchResults, len(all)), q.fields.text("reference")
	var failures []*refusal
	for i, it := range all {
		if results[i] = it.result; it.failed != nil {
			failures = append(failures, it.failed)
			results[i] = map[string]any{"error": it.failed.text}
			maps.Copy(results[i], errorFields)
		}
		own, _ := elements[i].(map[string]any)
		reference, _ := scalar(own["reference"])
		results[i]["reference"] = cmp.Or(reference, sharedReference)
	}
	if len(failures) == len(all) {
		if err := s.wholeBatchError(ctx, q.key, failures); err != nil {
			return nil, err
		}
	}
	resp := &response{status: q.batchStatus(failures, len(all)), data: map[string]any{"batch_results": results}}
	for _, failed := range failures {
		resp.retryAfter = max(resp.retryAfter, failed.retryAfter)
	}
	return resp, nil
}

// sharedBytes returns the size of the texts beside batch_input. Each item may repeat them in its work and its result.
func (q *request) sharedBytes() (n int) {
	for _, raw := range q.fields.raw {
		text, _ := scalar(raw)
		n += len(text)
	}
	return n
}

// wholeBatchError returns the error of a batch in which every item has failed, or nil if each has its own.
func (s *server) wholeBatchError(ctx context.Context, key string, failures []*refusal) error {
	if i := slices.IndexFunc(failures, (*refusal).isGeneral); i >= 0 {
		return failures[i]
	}
	if i := slices.IndexFunc(failures, func(r *refusal) bool { return r.missing }); i >= 0 {
		if _, err := s.lookUpKey(ctx, key); err != nil { // otherwise only versions are missing
			return failures[i]
		}
	}
	return nil
}

// batchStatus returns the status of an answer with results. As in Vault, it tells of failed items
// only where the client can choose another.
func (q *request) batchStatus(failures []*refusal, items int) int {
	const name = "partial_failure_response_code"
	if _, hasField := q.fields.table[name]; !hasField || len(failures) == 0 {
		return http.StatusOK
	}
	if chosen := q.fields.number(name); q.fields.has(name) && len(failures) < items {
		if chosen >= 200 && chosen <= 599 && chosen != http.StatusNoContent && chosen != http.StatusNotModified {
			return chosen
		}
		q.warn("%s is not used: want 200 to 599, and a status whose answer has a body", name)
	}
	if slices.ContainsFunc(failures, func(r *refusal) bool { return !r.isGeneral() }) {
		return http.StatusBadRequest
	}
	return failures[0].status
}

// decodeItems decodes the elements of batch_input. One that is wrong gives an item that has failed.
func (q *request) decodeItems(elements []any) items {
	all, unknown := make(items, len(elements)), map[string]bool{}
	for i, raw := range elements {
		decoded, names, err := q.decodeItem(raw)
		for _, name := range names {
			unknown[name] = true
		}
		if all[i] = (&item{fields: decoded}); err != nil {
			all[i].failed = refusalOf(err)
		}
	}
	if len(unknown) > 0 {
		q.warn("%s in the items of batch_input", unknownFieldsWarning(slices.Sorted(maps.Keys(unknown))))
	}
	for _, name := range slices.Sorted(maps.Keys(q.fields.given)) {
		if q.fields.table[name].place == perItem && !isZero(q.fields.value(name)) {
			q.warn("Endpoint ignored %s beside batch_input for the items that have their own", name)
		}
	}
	return all
}

// decodeItem decodes an item, and adds the fields of the request that hold for it.
func (q *request) decodeItem(raw any) (item fields, unknown []string, err error) {
	own, ok := raw.(map[string]any)
	if !ok && raw != nil {
		return item, nil, invalid("batch_input: want an object as each item")
	}
	t := q.fields.table
	if item, unknown, err = q.decode(t, own, true); err != nil {
		return item, nil, err
	}
	for _, name := range sortedNames(make([]string, 0, 8), item.given) {
		if t[name].place != perRequest {
			continue
		}
		if value, shared := item.value(name), q.fields.value(name); !reflect.DeepEqual(value, shared) && !(isZero(value) && isZero(shared)) {
			err := invalid("%s is not supported in an item: set it beside batch_input, for all items", name)
			if !t[name].warnIfIrrelevant(occurrence{q, name, own, true}, err) {
				return item, unknown, err
			}
			delete(item.given, name)
		}
	}
	for name, value := range q.fields.given {
		if name != "batch_input" && q.inherits(item, name) {
			item.given[name] = value
		}
	}
	item.incomplete = item.incomplete || q.fields.incomplete
	return item, unknown, nil
}

// inherits reports whether an item gets the value that a field has beside batch_input. It gets a payload only if it has
// nothing in its place, and if that payload is not empty: some clients send an empty one with every batch.
func (q *request) inherits(item fields, name string) bool {
	if item.table[name].place != perItem {
		return !item.has(name)
	}
	_, named := item.raw[name]
	replaced := name == "signature" && !isZero(item.raw["hmac"]) || name == "hmac" && !isZero(item.raw["signature"])
	return !named && !replaced && !item.incomplete && !isZero(q.fields.value(name))
}
