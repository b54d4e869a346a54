// A provider that reserves and releases names. kit.go handles the protocol.
package main

import "fmt"

const schema = `{"name":"names","version":"1.0.0","protocol":"1","config":{"prefix":{"type":"string","default":"srv-"}},"actions":{"reserve":{"description":"reserve a name","attrs":{"role":{"type":"string","required":true}},
"outputs":{"type":"object({name=string})"},"x_returns_undo":true},"release":{"attrs":{"name":{"type":"string","required":true}}}}}`

func main() {
	prefix, taken := "", map[string]bool{}
	configure := func(config Object) error {
		prefix, _ = config["prefix"].(string)
		return nil
	}
	reserve := func(attrs Object) (Object, *Undo, error) {
		name := fmt.Sprintf("%s%s-%d", prefix, attrs["role"], len(taken)+1)
		taken[name] = true
		return Object{"name": name}, &Undo{Action: "release", Attrs: Object{"name": name}}, nil
	}
	release := func(attrs Object) (Object, *Undo, error) {
		name, _ := attrs["name"].(string)
		if !taken[name] {
			return nil, nil, Failure{Code: "not_found", Message: "no such name: " + name}
		}
		delete(taken, name)
		return nil, nil, nil
	}
	Run(schema, configure, map[string]Action{"reserve": reserve, "release": release})
}
