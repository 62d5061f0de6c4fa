package cli

import "github.com/keycustodian/keycustodian/node/api"

// Doing says in plain words what a request to the route with this name waits for.
func Doing(name string) string {
	for _, route := range api.Routes() {
		if route.Name == name && route.Doing != "" {
			return route.Doing
		}
	}
	return "waiting for the node"
}
