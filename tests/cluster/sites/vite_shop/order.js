export async function order() {
  const response = await fetch("/api/orders", {method: "POST", body: import.meta.env.VITE_PRODUCT});
  return response.text();
}
