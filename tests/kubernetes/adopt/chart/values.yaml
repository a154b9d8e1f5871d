global: {image: "ci.local/consul:debian"}
