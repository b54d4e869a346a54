// A provider that reserves and releases names. It uses no extensions of the protocol.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
)

const schema = `{"name":"names","version":"1.0.0","protocol":"1","config":{"prefix":{"type":"string","default":"srv-"}},"actions":{"reserve":{"description":"reserve a name","attrs":{"role":{"type":"string","required":true}},
"outputs":{"type":"object({name=string})"},"x_returns_undo":true},"release":{"attrs":{"name":{"type":"string","required":true}}}}}`

type object = map[string]any

func fail(code, message string) object {
	return object{"error": object{"code": code, "message": message}}
}

func main() {
	if len(os.Args) > 1 && os.Args[1] == "schema" {
		fmt.Println(schema)
		return
	}
	prefix, taken, in, out := "", map[string]bool{}, json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for method := ""; method != "shutdown"; {
		var call struct { // matches names regardless of case
			ID     json.RawMessage
			Method string
			Params *struct {
				Config, Attrs struct{ Prefix, Role, Name string }
				Action        string
				Undo          *struct{ Requested bool }
			}
		}
		err, wrong, answer := in.Decode(&call), &json.UnmarshalTypeError{}, object{"result": object{}}
		switch method = call.Method; {
		case errors.As(err, &wrong) || call.Params == nil && (method == "configure" || method == "execute"):
			answer = fail("invalid_request", "params are missing or wrong")
		case err != nil:
			return // the host has gone
		case method == "describe":
			answer["result"] = object{"schema": json.RawMessage(schema)}
		case method == "configure":
			prefix = call.Params.Config.Prefix
		case method == "execute" && call.Params.Action == "reserve":
			name := fmt.Sprintf("%s%s-%d", prefix, call.Params.Attrs.Role, len(taken)+1)
			result := object{"outputs": object{"name": name}}
			if taken[name] = true; call.Params.Undo != nil {
				result["undo"] = object{"action": "release", "attrs": object{"name": name}}
			}
			answer["result"] = result
		case method == "execute" && call.Params.Action == "release" && taken[call.Params.Attrs.Name]:
			delete(taken, call.Params.Attrs.Name)
		case method == "execute" && call.Params.Action == "release":
			answer = fail("not_found", "no such name: "+call.Params.Attrs.Name)
		case method == "execute":
			answer = fail("unknown_action", "no such action: "+call.Params.Action)
		case method != "shutdown":
			answer = fail("unknown_method", "no such method: "+method)
		}
		answer["id"] = call.ID
		out.Encode(answer)
	}
}
