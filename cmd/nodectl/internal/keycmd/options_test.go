package keycmd

import (
	"reflect"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestEveryOptionHasItsFlag(t *testing.T) {
	var options api.KeyOptions
	c := &cobra.Command{}
	addOptionFlags(c, &options)
	for name := range options.Texts() {
		flag := c.Flags().Lookup(name)
		if flag == nil {
			t.Fatalf("there is no flag --%s", name)
		}
		flag.Changed = true
	}
	for field, value := range reflect.ValueOf(specifiedOptions(c, options)).Fields() {
		if value.IsNil() {
			t.Errorf("key set cannot change %s", field.Name)
		}
	}
}
