package cli

import (
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// A list that is printed in parts is what it would be at once.
func TestAListInParts(t *testing.T) {
	keys := []api.Key{{Name: "a", Labels: map[string]string{"x": "<\n\u202e"}}, {Name: "größer"}, {Name: "the longest näme", Type: "t"}}
	row := func(w io.Writer, k api.Key) { Row(w, k.Name, k.Type, k.Labels["x"]) }
	for _, output := range []string{"json", "table"} {
		for _, list := range []api.Keys{{Keys: []api.Key{}}, {Keys: keys}, {Keys: keys, Next: "c"}} {
			var whole, parts strings.Builder
			err := (&App{Streams: Streams{Out: &whole}, Output: output}).PrintResult(list, func(w io.Writer) {
				Header(w, "N", "TYPE", "L")
				for _, k := range list.Keys {
					row(w, k)
				}
			})
			l := (&App{Streams: Streams{Out: &parts}, Output: output}).NewListPrinter("keys")
			for _, part := range append(slices.Collect(slices.Chunk(list.Keys, 2)), nil) {
				err = errors.Join(err, AddPage(l, part, []any{"N", "TYPE", "L"}, row))
			}
			if err = errors.Join(err, l.Finish(list.Next)); err != nil || parts.String() != whole.String() {
				t.Errorf("%s\nwant\n%s%v", &parts, &whole, err)
			}
		}
	}
}
