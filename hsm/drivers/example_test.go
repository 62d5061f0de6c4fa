package drivers_test

import (
	"context"
	"fmt"
	"log"

	"github.com/keycustodian/keycustodian/hsm/drivers"
)

// A new device is blank. A node provisions it in a ceremony, and package hsm/standalone does so without a cluster.
func ExampleOpen() {
	ctx := context.Background()
	token, err := drivers.Open(ctx, "soft:?memory")
	if err != nil {
		log.Fatal(err)
	}
	defer token.Close()
	info, err := token.Info(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(info.Kind, info.State)
	// Output: soft blank
}
