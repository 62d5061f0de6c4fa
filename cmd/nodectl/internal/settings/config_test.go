package settings

import (
	"slices"
	"testing"
)

func FuzzConfig(f *testing.F) {
	f.Add([]byte("dir: /data\nlisten: \":7400\"\n"))
	f.Add([]byte("a: &a [*a]"))
	f.Add([]byte("peers: &a [*a]\ndir: *a"))
	f.Fuzz(func(t *testing.T, content []byte) {
		c := &Config{}
		values, err := c.Parse(content)
		for name := range values {
			if err == nil && !slices.ContainsFunc(c.Settings(), func(s Setting) bool { return s.Name == name }) {
				t.Errorf("unknown field %q was accepted", name)
			}
		}
	})
}
