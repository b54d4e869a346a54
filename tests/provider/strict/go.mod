module strict

go 1.27
