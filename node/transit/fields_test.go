package transit

import (
	"encoding/json"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"
)

func TestSpellings(t *testing.T) {
	for _, c := range []struct {
		kind  valueDecoder
		texts string // in JSON
		want  any
	}{
		{asNumber, `16 "16" "0x10" "+16"`, 16},
		{asNumber, `"07" "007"`, 7},
		{asFlag, `true "true" "True" "t" 1 "1"`, true},
		{asFlag, `false "FALSE" 0 ""`, false},
		{asDuration, `86400 "86400" "1d" "24h" "1440m0.5s"`, 24 * time.Hour},
		{asList, `["a","1"] ["a",1] "a,1" "a,\t1,"`, []string{"a", "1"}},
		{asText, `"1" 1 true`, "1"},
		{asNumber, `1.5 "one" "010" "-010" [1] {} 99999999999999999999`, nil},
		{asCount, `-1 2147483648`, nil},
		{asFlag, `"yes" 2 []`, nil},
		{asDuration, `-1 "-1s" "1w" "d" true 9999999999999 "999999999d" {}`, nil},
		{asList, `[[]] {}`, nil},
	} {
		for _, text := range strings.Fields(c.texts) {
			var raw any
			decoder := json.NewDecoder(strings.NewReader(text))
			if decoder.UseNumber(); decoder.Decode(&raw) != nil {
				t.Fatalf("%s is no JSON", text)
			}
			if got, err := c.kind(raw); !reflect.DeepEqual(got, c.want) || (err != nil) != (c.want == nil) {
				t.Errorf("%s: %v, %v, want %v", text, got, err, c.want)
			}
		}
	}
}

// A field that is added to a table needs a recorded case, which shows what it does.
func TestEveryFieldHasACase(t *testing.T) {
	files, _ := filepath.Glob("testdata/compare/*.txt")
	var cases string
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		cases += string(content)
	}
	for _, e := range transitEndpoints {
		for name := range e.fields {
			if !strings.Contains(cases, `"`+name+`":`) && !strings.Contains(cases, name+"=") {
				t.Errorf("no case has %s of %s", name, e.path)
			}
		}
	}
}
