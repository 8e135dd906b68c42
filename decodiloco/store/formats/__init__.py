"""How tensors become bytes: header, codecs and checked ranges."""
