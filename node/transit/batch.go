package transit

// Several Transit operations accept a list of items in the field batch_input. They treat a request without that field
// as a single item, so that one implementation serves both forms.
//
// The fields beside batch_input are called top-level fields. A payload, such as a plaintext, belongs in each item
// (perItem). An option either has one value for the whole batch (perRequest), or has a top-level default that an item
// may override.

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
)

// maxBatch is the maximum number of items in a request.
const maxBatch = api.MaxInputs

// item holds the fields and the processing state of one element of batch_input, or of a request without a batch.
type item struct {
	fields
	op      keyOp          // the key operation that request.runKeyOps is to perform
	bound   bool           // the ciphertext is bound to the item's context; see context.go
	input   api.Item       // the key operation's input
	output  []byte         // the key operation's output
	result  map[string]any // the item's part of the response
	failure *refusal       // if set, the remaining steps are skipped
}

type items []*item

// batchResults holds one result for each item. It is never empty, which [jsonWriter.value] relies on.
type batchResults []map[string]any

// do runs step and records its error, unless the item has already failed.
func (it *item) do(step func(*item) error) {
	if it.failure != nil {
		return
	}
	if err := step(it); err != nil {
		it.failure = refusalOf(err)
	}
}

// each runs step for every item that has not failed.
func (all items) each(step func(*item) error) {
	for _, it := range all {
		it.do(step)
	}
}

// processItems passes the items of a request to operate, which must set a result or an error on each, and builds the
// response.
//
// In a batch, the result of a failed item consists of its error message and errorFields. If every item has failed,
// [server.wholeBatchError] decides whether a single error replaces the results.
func (s *server) processItems(
	ctx context.Context, q *request, errorFields map[string]any, operate func(items),
) (*response, error) {
	if !q.fields.has("batch_input") {
		single := &item{fields: q.fields}
		operate(items{single})
		if single.failure != nil {
			return nil, single.failure
		}
		return &response{data: single.result}, nil
	}

	for _, name := range sortedNames(make([]string, 0, typicalFieldCount), q.fields.values) {
		if q.fields.table[name].place == perItemOnly && !isZero(q.fields.value(name)) {
			return nil, fieldError(name, " is not supported beside batch_input, where Vault ignores it: set it in each item")
		}
	}
	elements := valueOf[[]any](q.fields, "batch_input")
	// A node serves many clients, so it limits the size that the top-level fields reach when every item inherits
	// them. This server also runs in nodectl agent, where s.host is nil and that limit does not apply.
	atNode := s.host != nil
	if atNode && q.sharedBytes() > MaxBody/len(elements) {
		return nil, refuse(http.StatusRequestEntityTooLarge, "the fields outside batch_input count once for each "+
			"item, and total more than %d bytes: split the batch into several requests", MaxBody)
	}
	all := q.decodeItems(elements)
	operate(all)

	results, failures := q.collectResults(all, elements, errorFields)
	if len(failures) == len(all) {
		if err := s.wholeBatchError(ctx, q.keyName, failures); err != nil {
			return nil, err
		}
	}

	resp := &response{status: q.batchStatus(failures, len(all)), data: map[string]any{"batch_results": results}}
	for _, failed := range failures {
		resp.retryAfter = max(resp.retryAfter, failed.retryAfter)
	}
	return resp, nil
}

// collectResults returns the result of each item, and the errors of the items that have failed. elements are the
// undecoded items. Each result echoes "reference", a label with which the client matches results to its items.
func (q *request) collectResults(all items, elements []any, errorFields map[string]any) (batchResults, []*refusal) {
	results := make(batchResults, len(all))
	sharedReference := q.fields.text("reference")
	var failures []*refusal
	for i, it := range all {
		results[i] = it.result
		if it.failure != nil {
			failures = append(failures, it.failure)
			results[i] = map[string]any{"error": it.failure.text}
			maps.Copy(results[i], errorFields)
		}
		rawItem, _ := elements[i].(map[string]any)
		reference, _ := scalarText(rawItem["reference"])
		results[i]["reference"] = cmp.Or(reference, sharedReference)
	}
	return results, failures
}

// sharedBytes returns the total size of the request's top-level scalar fields. Every item may inherit them, which
// multiplies both the work and the size of the response.
func (q *request) sharedBytes() (n int) {
	for _, raw := range q.fields.raw {
		text, _ := scalarText(raw)
		n += len(text)
	}
	return n
}

// wholeBatchError returns the error for a batch in which every item has failed. It returns nil if the failures are
// specific to the items and should be reported individually.
func (s *server) wholeBatchError(ctx context.Context, key string, failures []*refusal) error {
	// A failure is systemic if its cause lies with the key, the client or the cluster, rather than with the input.
	if i := slices.IndexFunc(failures, (*refusal).isSystemic); i >= 0 {
		return failures[i]
	}
	if i := slices.IndexFunc(failures, func(r *refusal) bool { return r.notFound }); i >= 0 {
		if _, err := s.lookUpKey(ctx, key); err != nil { // if the key exists, only versions are missing
			return failures[i]
		}
	}
	return nil
}

// batchStatus returns the HTTP status of a response with batch results. As in Vault, failed items affect the status
// only in operations that let the client override it with partial_failure_response_code.
func (q *request) batchStatus(failures []*refusal, itemCount int) int {
	const name = "partial_failure_response_code"
	// table lists the fields that the operation accepts, whereas has reports whether this request sets one.
	if _, hasField := q.fields.table[name]; !hasField || len(failures) == 0 {
		return http.StatusOK
	}
	if q.fields.has(name) && len(failures) < itemCount {
		status := q.fields.number(name)
		allowsBody := status != http.StatusNoContent && status != http.StatusNotModified
		if status >= 200 && status <= 599 && allowsBody {
			return status
		}
		q.warn("%s was ignored: it must be an HTTP status from 200 to 599 that allows a response body", name)
	}
	if slices.ContainsFunc(failures, func(r *refusal) bool { return !r.isSystemic() }) {
		return http.StatusBadRequest
	}
	return failures[0].status
}

// decodeItems decodes the elements of batch_input. An invalid element yields a failed item.
func (q *request) decodeItems(elements []any) items {
	all, unknown := make(items, len(elements)), map[string]bool{}
	for i, raw := range elements {
		decoded, names, err := q.decodeItem(raw)
		for _, name := range names {
			unknown[name] = true
		}
		all[i] = &item{fields: decoded}
		if err != nil {
			all[i].failure = refusalOf(err)
		}
	}

	if len(unknown) > 0 {
		q.warn("%s in the items of batch_input", unknownFieldsWarning(slices.Sorted(maps.Keys(unknown))))
	}
	for _, name := range slices.Sorted(maps.Keys(q.fields.values)) {
		if q.fields.table[name].place == perItem && !isZero(q.fields.value(name)) {
			q.warn("Endpoint ignored the top-level %s for the batch_input items that set their own", name)
		}
	}
	return all
}

// decodeItem decodes one element of batch_input and adds the top-level fields that it inherits. It also returns the
// names of the element's unknown fields.
func (q *request) decodeItem(raw any) (item fields, unknown []string, err error) {
	rawItem, ok := raw.(map[string]any)
	if !ok && raw != nil {
		return item, nil, invalid("batch_input: each item must be an object")
	}
	table := q.fields.table
	if item, unknown, err = q.decode(table, rawItem, inBatchItem); err != nil {
		return item, nil, err
	}

	// An item may repeat a per-request field with the same value. A different value is refused, unless it could not
	// affect the result, in which case it is dropped with a warning.
	for _, name := range sortedNames(make([]string, 0, typicalFieldCount), item.values) {
		if table[name].place != perRequest {
			continue
		}
		value, shared := item.value(name), q.fields.value(name)
		if reflect.DeepEqual(value, shared) || (isZero(value) && isZero(shared)) {
			continue
		}
		err := invalid(
			"%s is not supported in a batch_input item: set it at the top level, where it applies to all items", name)
		ignored := table[name].warnIfIrrelevant(occurrence{request: q, name: name, raw: rawItem, inItem: true}, err)
		if !ignored {
			return item, unknown, err
		}
		delete(item.values, name)
	}

	for name, value := range q.fields.values {
		if name != "batch_input" && q.inherits(item, name) {
			item.values[name] = value
		}
	}
	item.someIgnored = item.someIgnored || q.fields.someIgnored
	return item, unknown, nil
}

// inherits reports whether an item inherits the named top-level field. An option is inherited unless the item sets
// it. A payload is inherited only if it is not empty, and nothing suggests that the item was meant to have its own.
func (q *request) inherits(item fields, name string) bool {
	if item.table[name].place != perItem {
		return !item.has(name)
	}
	_, hasOwn := item.raw[name]
	// An item to verify has either a signature or an HMAC.
	hasAlternative := (name == "signature" && !isZero(item.raw["hmac"])) ||
		(name == "hmac" && !isZero(item.raw["signature"]))
	if hasOwn || hasAlternative {
		return false
	}
	if item.someIgnored {
		return false // an ignored field may be the item's own payload under a misspelt name
	}
	return !isZero(q.fields.value(name)) // some clients send an empty top-level payload with every batch
}
