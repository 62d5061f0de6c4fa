package api_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"log"

	"github.com/keycustodian/keycustodian/node/api"
)

// The route table gives the method, path and body types of every call.
func ExampleRoutes() {
	for _, route := range api.Routes() {
		if route.Name == api.KeySign {
			fmt.Println(route.Method, route.Path)
			fmt.Printf("%T -> %T\n", route.Request, route.Response)
		}
	}
	// Output:
	// POST /v1/key/sign
	// api.SignRequest -> api.SignResponse
}

// Requests are JSON, with bytes in base64. An Ed25519 key signs whole messages, so this request names no hash.
func ExampleSignRequest() {
	body, err := json.Marshal(api.SignRequest{Key: "releases@2", Inputs: [][]byte{[]byte("version 1.4")}})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(string(body))
	// Output: {"key":"releases@2","inputs":["dmVyc2lvbiAxLjQ="]}
}

// Handle an error by its code. The message is for people, and may change.
func ExampleError() {
	// Package client returns such errors when a node refuses a request.
	err := fmt.Errorf("sign the release: %w", &api.Error{Code: api.CodeNotFound, Message: "no key releases"})

	fmt.Println(errors.Is(err, &api.Error{Code: api.CodeNotFound}))
	if refusal, ok := errors.AsType[*api.Error](err); ok {
		fmt.Println(refusal.Code)
	}
	// Output:
	// true
	// not_found
}
